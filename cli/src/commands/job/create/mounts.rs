//! Parses `--mount STORAGE:/PATH`.

use trainyard_proto::v1::StorageMount;

pub(super) fn parse(text: &str) -> Result<StorageMount, String> {
    match text.split_once(':') {
        _ if text.starts_with(['/', '.']) => Err(
            "expected the name of a storage before the colon; bind a directory as a storage with `trainyard workspace update --bind-storage`"
                .to_owned(),
        ),
        Some((_, path)) if path.contains(':') => {
            Err("mount options such as :ro are not supported; write STORAGE:/PATH".to_owned())
        }
        Some((storage, path)) if !storage.is_empty() && path.starts_with('/') => {
            match path.trim_matches('/') {
                "" => Err("a storage cannot be mounted at /; use a path such as /data".to_owned()),
                path => Ok(StorageMount {
                    storage: storage.to_owned(),
                    path: format!("/{path}"),
                }),
            }
        }
        _ => Err("expected STORAGE:/PATH, such as datasets:/data".to_owned()),
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_mount_is_a_storage_and_an_absolute_path() {
        let mount = super::parse("sets:/data/").unwrap();
        assert_eq!((&*mount.storage, &*mount.path), ("sets", "/data"));
        for wrong in [
            "sets",
            ":/data",
            "sets:data",
            "sets:/",
            "/srv:/data",
            "sets:/data:ro",
        ] {
            assert!(super::parse(wrong).is_err(), "{wrong}");
        }
    }
}
