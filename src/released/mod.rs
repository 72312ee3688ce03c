//! Released types whose internal counterparts are free to change. They convert at their entry
//! points. The server does not use them.
//!
//! An entry point drops a message that has no released form, as a network may, and likewise such an
//! input or effect. The core must therefore work without them under the default of its `Config`.

/// Defines methods. One without `=> body` calls that of `self.inner`, and converts the arguments
/// and the result with `Into`.
macro_rules! delegate {
    (@ $name:ident $parameters:tt $body:expr) => { $body };
    (@ $name:ident (&mut $($rest:tt)*)) => { delegate!(@ $name (& $($rest)*)) };
    (@ $name:ident (& $this:ident $(, $arg:ident: $kind:ty)*)) => {
        $this.inner.$name($($arg.into()),*).into()
    };
    ($(impl $($head:ident)::+ $(for $owner:ty)? { $(
        $(#[$meta:meta])* $vis:vis fn $name:ident $(<$generic:ident: $bound:ident>)?
            ($($parameters:tt)*) $(-> $result:ty)? $(=> $body:expr)?;
    )* })*) => {
        $(impl $($head)::+ $(for $owner)? { $(
            $(#[$meta])* $vis fn $name $(<$generic: $bound>)? ($($parameters)*) $(-> $result)? {
                delegate!(@ $name ($($parameters)*) $($body)?)
            }
        )* })*
    };
}

macro_rules! debug_as_inner {
    ($owner:ty) => {
        impl std::fmt::Debug for $owner {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                self.inner.fmt(f)
            }
        }
    };
}

/// Declares a released enum, with `From` to the internal one and `TryFrom` back. If an internal
/// variant gains a field, give its value after the released fields: `{ old: u8; new = 0 }`.
macro_rules! frozen {
    (@ $binding:ident $kind:ty) => { $binding };
    ($internal:path; $(#[$meta:meta])* pub enum $name:ident { $(
        $variant:ident $(($item:ident))?
        $({ $($field:ident: $kind:ty),* $(; $added:ident = $value:expr)* })?,
    )* }) => {
        $(#[$meta])* #[doc = concat!("[`", stringify!($internal), "`] describes the variants.")]
        pub enum $name { $($variant $(($item))? $({ $($field: $kind),* })?,)* }

        impl From<$name> for $internal {
            fn from(value: $name) -> Self {
                match value { $(
                    $name::$variant $((frozen!(@ it $item)))? $({ $($field),* })? =>
                        Self::$variant $((<$item>::into(it)))?
                            $({ $($field: $field.into(),)* $($added: $value,)* })?,
                )* }
            }
        }
        impl TryFrom<$internal> for $name {
            type Error = ();
            fn try_from(value: $internal) -> Result<Self, ()> {
                type Source = $internal;
                Ok(match value {
                    $(Source::$variant $((frozen!(@ it $item)))? $({ $($field,)* .. })? =>
                        Self::$variant $((<$item>::try_from(it).map_err(drop)?))?
                            $({ $($field: $field.try_into().map_err(drop)?),* })?,)*
                    #[allow(unreachable_patterns)]
                    _ => return Err(()),
                })
            }
        }
    };
}

/// Implements `From` between two enums, or both ways between two structs. The listed variants and
/// fields have the same names on both sides; the match arms after `else` convert other variants.
macro_rules! mirror {
    // The internal struct may have more fields, which `$base` supplies. `field(out, back)` names
    // the functions that convert a field.
    (struct $released:ident <=> $internal:ty {
        $($field:ident $(($out:path, $back:path))?,)* ..$base:expr
    }) => {
        impl From<$internal> for $released {
            fn from(value: $internal) -> Self {
                Self { $($field: $($out)?(value.$field).into()),* }
            }
        }
        impl From<$released> for $internal {
            #[allow(clippy::field_reassign_with_default)]
            fn from($released { $($field),* }: $released) -> Self {
                let mut value = $base;
                $(value.$field = $($back)?($field).into();)*
                value
            }
        }
    };
    (enum $from:ty => $to:ty {
        $($variant:ident $(($($item:ident),*))? $({ $($field:ident),* })?,)*
    } $(else { $($arms:tt)* })?) => {
        impl From<$from> for $to {
            fn from(value: $from) -> Self {
                type Source = $from;
                match value {
                    $(Source::$variant $(($($item),*))? $({ $($field),* })? =>
                        Self::$variant $(($($item.into()),*))? $({ $($field: $field.into()),* })?,)*
                    $($($arms)*)?
                }
            }
        }
    };
}

/// Converts the items that have a released form, and drops the others.
fn released_only<I, R: TryFrom<I>>(items: Vec<I>) -> Vec<R> {
    items.into_iter().flat_map(R::try_from).collect()
}

#[cfg(feature = "sim")]
pub(crate) mod checkers;
pub mod driver;
#[cfg(feature = "sim")]
pub mod manual;
pub(crate) mod message;
pub(crate) mod peer;
pub(crate) mod peer_errors;
pub(crate) mod raft;
pub mod reserve;
#[cfg(test)]
mod tests;
pub(crate) mod witness;
