//! Sets `IORING_SETUP_COOP_TASKRUN` on every ring that glommio makes.
//!
//! Without the flag the kernel interrupts an executor's thread for every completion. With it, the
//! kernel posts completions when the thread enters the kernel next, which an executor does in every
//! turn. It saves CPU time when calls are small and many; `make bench` measures it.
//!
//! glommio 0.9 has no option for the flag. build.rs therefore passes
//! `--wrap=io_uring_queue_init_params` to the linker, which redirects glommio's calls of that
//! liburing function to the function below.
#![allow(unsafe_code, reason = "the wrapped function belongs to a C library")]

use std::ffi::{c_int, c_uint, c_void};

use rustix::io::Errno;

/// Supported since Linux 5.19.
const IORING_SETUP_COOP_TASKRUN: u32 = 1 << 8;

/// The first fields of the kernel's `struct io_uring_params`.
#[repr(C)]
struct Params {
    sq_entries: u32,
    cq_entries: u32,
    flags: u32,
}

unsafe extern "C" {
    /// Calls the function of liburing; the linker resolves this name because of `--wrap`.
    fn __real_io_uring_queue_init_params(
        entries: c_uint,
        ring: *mut c_void,
        params: *mut Params,
    ) -> c_int;
}

/// Creates a ring with the flag, or without it if the kernel rejects it.
///
/// # Safety
///
/// The pointers are those that `io_uring_queue_init_params` requires.
#[unsafe(no_mangle)]
unsafe extern "C" fn __wrap_io_uring_queue_init_params(
    entries: c_uint,
    ring: *mut c_void,
    params: *mut Params,
) -> c_int {
    // SAFETY: the caller passes what the function of liburing requires, and nothing else uses
    // `params` during the call.
    unsafe {
        (*params).flags |= IORING_SETUP_COOP_TASKRUN;
        let mut result = __real_io_uring_queue_init_params(entries, ring, params);
        if result == -Errno::INVAL.raw_os_error() {
            (*params).flags &= !IORING_SETUP_COOP_TASKRUN;
            result = __real_io_uring_queue_init_params(entries, ring, params);
        }
        #[cfg(test)]
        tests::FLAGS_OF_RINGS.with_borrow_mut(|flags| flags.push((*params).flags));
        result
    }
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use glommio::LocalExecutorBuilder;

    use super::IORING_SETUP_COOP_TASKRUN;
    use crate::skip;

    thread_local! {
        /// The flags that the kernel accepted for each ring made on this thread.
        pub(super) static FLAGS_OF_RINGS: RefCell<Vec<u32>> = const { RefCell::new(Vec::new()) };
    }

    #[test]
    fn rings_of_an_executor_have_the_flag() {
        let ring = <io_uring::IoUring>::builder().setup_coop_taskrun().build(1);
        skip::unless!(
            skip::io_uring(),
            ring.map_err(|error| format!("needs Linux 5.19 ({error})"))
        );
        let _executor = LocalExecutorBuilder::default().make().expect("an executor");
        let flags = FLAGS_OF_RINGS.take();
        assert!(!flags.is_empty(), "the linker did not redirect glommio's calls");
        assert!(flags.iter().all(|flags| flags & IORING_SETUP_COOP_TASKRUN != 0), "{flags:x?}");
    }
}
