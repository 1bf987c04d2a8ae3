//! `scontrol show hostnames`, `hostlist` and `hostlistsorted`. They need no connection.

use trainyard_shared::job::hardware::split_node_list;
use trainyard_shared::names::host_list::{self, MAX_HOSTS};

use crate::error::Error;

/// The names of a list, in order and with repetitions.
pub(super) fn expand(list: &str) -> Result<Vec<String>, Error> {
    let mut names = Vec::new();
    for item in split_node_list(list).filter(|item| !item.trim().is_empty()) {
        names.extend(host_list::expand(item).map_err(|error| Error::failure(error.to_string()))?);
        if names.len() > MAX_HOSTS {
            return Err(Error::failure(format!(
                "the host list has more than {MAX_HOSTS} names"
            )));
        }
    }
    Ok(names)
}

/// The list with ranges. Unless `sorted`, it expands to the names in their order.
pub(super) fn compress(names: &[String], sorted: bool) -> String {
    let prefix = |name: &str| {
        name.trim_end_matches(|c: char| c.is_ascii_digit())
            .to_owned()
    };
    let ascends =
        |a: &String, b: &String| sorted || prefix(a) == prefix(b) && (a.len(), a) < (b.len(), b);
    let runs = names
        .chunk_by(ascends)
        .map(|run| host_list::compress(run.iter().map(String::as_str)));
    runs.collect::<Vec<_>>().join(",")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn order_and_zeros_are_kept() {
        let names = expand("r[1-2]n[08-09],b,a,b,n3,n1,n2,").unwrap();
        assert_eq!(names.join(" "), "r1n08 r1n09 r2n08 r2n09 b a b n3 n1 n2");
        assert_eq!(
            compress(&names, false),
            "r1n[08-09],r2n[08-09],b,a,b,n3,n[1-2]"
        );
        assert_eq!(compress(&names, true), "a,b,n[1-3],r1n[08-09],r2n[08-09]");
        assert!(expand("a[1-65536],b").is_err() && expand("a[2-1]").is_err());
    }
}
