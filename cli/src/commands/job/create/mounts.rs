//! Parses `--mount STORAGE:/PATH[:refreshSeconds=N]`.

use trainyard_proto::v1::StorageMount;
use trainyard_shared::job::remote_storage::split_refresh;

pub(super) fn parse(text: &str) -> Result<StorageMount, String> {
    let (text, refresh_seconds) = split_refresh(text)?;
    match text.split_once(':') {
        _ if text.starts_with(['/', '.']) => Err(
            "expected the name of a storage before the colon; bind a directory as a storage with `trainyard workspace update --bind-storage`"
                .to_owned(),
        ),
        Some((_, path)) if path.contains(':') => {
            Err("the only mount option is refreshSeconds; write STORAGE:/PATH or STORAGE:/PATH:refreshSeconds=N".to_owned())
        }
        Some((storage, path)) if !storage.is_empty() && path.starts_with('/') => {
            match path.trim_matches('/') {
                "" => Err("a storage cannot be mounted at /; use a path such as /data".to_owned()),
                path => Ok(StorageMount {
                    storage: storage.to_owned(),
                    path: format!("/{path}"),
                    refresh_seconds,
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
        let declared = super::parse("sets:/data:refreshSeconds=60").unwrap();
        assert_eq!(
            (&*declared.path, declared.refresh_seconds),
            ("/data", Some(60))
        );
        for wrong in [
            "sets:/data:refreshSeconds=1h",
            "sets:/data?refreshSeconds=1",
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
