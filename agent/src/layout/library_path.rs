//! Keeps the GPU driver's libraries on `LD_LIBRARY_PATH`, whatever the job sets it to, where the
//! linker would not find them otherwise. Pure.

use super::facts::NodeFacts;
use crate::os::driver_libraries::LIBRARY_PATH;

/// Where apptainer mounts them.
const OF_APPTAINER: &str = "/.singularity.d/libs";

/// The directories that the tasks need.
pub(super) fn needed(facts: &NodeFacts) -> Vec<String> {
    let Some(image) = &facts.image else {
        return facts.site.driver_libraries.clone();
    };
    let directories = image
        .get(LIBRARY_PATH)
        .into_iter()
        .flat_map(|it| it.split(':'));
    let mounted = directories.filter(|directory| *directory == OF_APPTAINER);
    mounted.map(str::to_owned).collect()
}

/// What must be appended to `path` so that it has all these directories.
pub(super) fn suffix(path: &[u8], needed: &[String]) -> String {
    let mut suffix = String::new();
    for directory in needed {
        let mut present = path.split(|byte| *byte == b':');
        if !present.any(|entry| entry == directory.as_bytes()) {
            // An empty entry would mean the working directory.
            let is_first = path.is_empty() && suffix.is_empty();
            suffix.extend([if is_first { "" } else { ":" }, directory]);
        }
    }
    suffix
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_directories_are_appended_without_an_empty_entry() {
        let needed = ["/a".to_owned(), "/b".to_owned()];
        assert_eq!(suffix(b"", &needed), "/a:/b");
        assert_eq!(suffix(b"/own:/b", &needed), ":/a");
        assert_eq!(suffix(b"/own", &[]), "");
    }
}
