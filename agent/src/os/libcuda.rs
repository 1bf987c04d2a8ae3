//! Loads CUDA's driver library, in a process that exits afterwards.

use std::mem::ManuallyDrop;

use libloading::os::unix::{Library, RTLD_NOW};

pub(crate) const NAME: &str = "libcuda.so.1";

/// The result of `cuInit`, and the newest version of CUDA that the library supports, or 0. `None`:
/// `file` is no such library.
#[allow(unsafe_code)] // The library is loaded at run time.
pub(crate) fn initialise(file: &str) -> Option<(i32, i32)> {
    // SAFETY: both functions have these signatures. The library starts threads, so it is never
    // unloaded.
    unsafe {
        let library = ManuallyDrop::new(Library::open(Some(file), RTLD_NOW).ok()?);
        let init = library.get::<extern "C" fn(u32) -> i32>(b"cuInit").ok()?;
        let (code, mut version) = (init(0), 0);
        if let Ok(get) = library.get::<extern "C" fn(&mut i32) -> i32>(b"cuDriverGetVersion") {
            get(&mut version);
        }
        Some((code, version))
    }
}
