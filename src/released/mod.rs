//! Released types whose internal counterparts are free to change. They convert at their entry
//! points. The server does not use them.

/// Defines methods that call those of `self.inner`, and convert arguments and results with `Into`.
macro_rules! delegate {
    (impl $owner:ident { $(
        $(#[$meta:meta])* pub fn $name:ident(&self $(, $arg:ident: $kind:ty)*) $(-> $result:ty)?;
    )* }) => {
        impl $owner { $(
            $(#[$meta])* pub fn $name(&self $(, $arg: $kind)*) $(-> $result)? {
                self.inner.$name($($arg.into()),*).into()
            }
        )* }
    };
}

/// Implements `From` between two enums, or both ways between two structs. The listed variants and
/// fields have the same names on both sides; the match arms after `else` convert other variants.
macro_rules! mirror {
    // The internal struct may have more fields, which `$base` supplies.
    (struct $released:ident <=> $internal:ident { $($field:ident,)* ..$base:expr }) => {
        impl From<$internal> for $released {
            fn from(value: $internal) -> Self {
                Self { $($field: value.$field.into()),* }
            }
        }
        impl From<$released> for $internal {
            fn from($released { $($field),* }: $released) -> Self {
                let mut value = $base;
                $(value.$field = $field.into();)*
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

pub(crate) mod peer;
pub(crate) mod peer_errors;
