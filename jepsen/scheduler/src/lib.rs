//! Preloaded into `jepsen replay` and all its children: one thread of them all runs at a time, a
//! seed chooses which, and time advances when all wait. `docs/replay.md` has the design.
//!
//! **Never ship this library: it makes every key predictable.**
//!
//! Only the thread that has the turn touches the shared [`World`], so its fields are plain cells.
//! A hook must not pass the turn where libc's callers hold a pthread lock, as around `getrandom`.
#![cfg(target_os = "linux")]

/// Replaces a function of libc, which the body can call as `$real`. Threads outside the
/// scheduler, and the body itself, reach the original. A variadic function takes its integer
/// arguments in the same registers as any other.
macro_rules! hook {
    ($(fn $name:ident($($argument:ident: $kind:ty),*) -> $result:ty = |$me:pat_param, $real:pat_param| $body:expr;)+) => {$(
        #[unsafe(no_mangle)]
        pub unsafe extern "C" fn $name($($argument: $kind),*) -> $result {
            use std::sync::atomic::{AtomicPtr, Ordering::Relaxed};
            static NEXT: AtomicPtr<libc::c_void> = AtomicPtr::new(std::ptr::null_mut());
            if NEXT.load(Relaxed).is_null() {
                let name = concat!(stringify!($name), "\0").as_ptr().cast();
                NEXT.store(libc::dlsym(libc::RTLD_NEXT, name), Relaxed);
            }
            type Real = unsafe extern "C" fn($($kind),*) -> $result;
            let real = std::mem::transmute::<*mut libc::c_void, Real>(NEXT.load(Relaxed));
            let Some(me) = crate::turn::ME.take() else {
                return real($($argument),*);
            };
            #[allow(clippy::redundant_closure_call)]
            let result = (|$me: crate::turn::Me, $real: Real| -> $result { $body })(me, real);
            crate::turn::ME.set(Some(me));
            result
        }
    )+};
}

mod control;
mod descriptors;
mod disk;
mod effects;
mod environment;
mod network;
mod processes;
mod sickness;
mod threads;
mod turn;
mod world;

fn errno() -> libc::c_int {
    unsafe { *libc::__errno_location() }
}

/// Sets `errno`, and returns what a failed call returns.
fn fail<T: From<i8>>(code: libc::c_int) -> T {
    unsafe { *libc::__errno_location() = code };
    T::from(-1)
}
