//! A node for tests, whose runtime is a script that imitates docker and its registry.

use std::fs;

use trainyard_proto::v1::{ImageSourceRegistry, ImageVersion, PrivateRegistryCredentials};

use super::apptainer::tests::wanted;
use super::{ContainerError, ContainerSpec, Login, Runtime};

/// `tags/NAME` and `registry/NAME` hold an ID. `images/ID` holds the image's name if it was pulled,
/// or several. An image's digest equals its ID. The files `down` and `full` make pulls fail.
const DOCKER: &str = r#"cd "$0"; for last; do :; done; name=${last##*/}
case $name in *@*) id=${name#*@sha256:} ;; *) id=$(cat "tags/$name" 2>/dev/null || echo "$name") ;; esac
case $1 in
  image) [ -e "images/$id" ] || exit 1
    tags=$(grep -lr "$id" tags | sed 's/.*/"&"/' | paste -sd,)
    echo "[{\"Id\": \"sha256:$id\", \"RepoTags\": [$tags], \"RepoDigests\": [$(cat "images/$id")]}]" ;;
  images) ls images ;;
  tag) echo "$2" >"tags/$name" ;;
  rmi) rm -f "tags/$name"; grep -qr "$id" tags || rm "images/$id"; rm -f full ;;
  pull) echo "$name" >>asked
    [ ! -e down ] && id=$(cat "registry/${name#*@sha256:}") || { echo denied >&2; exit 1; }
    echo "latest: Pulling from $name"
    [ ! -e full ] || { echo "write: no space left on device" >&2; exit 1; }
    grep -qs , "images/$id" || echo "\"${last%@*}@sha256:$id\"" >"images/$id"
    case $name in *@*) ;; *) echo "$id" >"tags/$name" ;; esac ;;
esac"#;

pub(super) struct Node {
    dir: tempfile::TempDir,
    pub(super) runtime: Runtime,
}

pub(super) fn id(version: u32) -> String {
    format!("{version:064}")
}

pub(super) fn job(workspace: &str, name: &str, has_password: bool) -> ContainerSpec {
    let mut job = wanted(&format!("r.example/{name}"));
    let registry = ImageSourceRegistry {
        image: job.image.clone(),
        credentials: has_password.then(PrivateRegistryCredentials::default),
        ..ImageSourceRegistry::default()
    };
    job.login = Login::of(&registry, &job.image);
    workspace.clone_into(&mut job.access.workspace);
    job
}

impl Node {
    pub(super) fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        for name in ["tags", "images", "registry"] {
            fs::create_dir(dir.path().join(name)).unwrap();
        }
        let options = ["-c", DOCKER, dir.path().to_str().unwrap()];
        let runtime = Runtime {
            program: "/bin/sh".into(),
            options: options.map(str::to_owned).to_vec(),
            state: dir.path().join("state"),
            lacks: None,
        };
        Self { dir, runtime }
    }

    pub(super) fn write(&self, path: &str, text: &str) {
        fs::write(self.dir.path().join(path), text).unwrap();
    }

    pub(super) fn set(&self, path: &str) {
        self.write(path, "");
    }

    pub(super) fn unset(&self, path: &str) {
        fs::remove_file(self.dir.path().join(path)).unwrap();
    }

    pub(super) fn push(&self, name: &str, version: u32) {
        self.write(&format!("registry/{name}"), &id(version));
        self.write(&format!("registry/{}", id(version)), &id(version));
    }

    /// As an administrator who builds or loads an image.
    pub(super) fn load(&self, name: &str, version: u32) {
        self.write(&format!("tags/{name}"), &id(version));
        self.set(&format!("images/{}", id(version)));
    }

    /// How many pulls the registry has seen.
    pub(super) fn requests(&self) -> usize {
        let asked = fs::read_to_string(self.dir.path().join("asked"));
        asked.unwrap_or_default().lines().count()
    }

    pub(super) async fn images(&self) -> Vec<u32> {
        let ids = self.runtime.image_ids().await.unwrap();
        ids.iter().map(|id| id.parse().unwrap()).collect()
    }

    pub(super) async fn resolve(
        &self,
        job: &ContainerSpec,
    ) -> Result<ImageVersion, ContainerError> {
        let image = self.runtime.resolve(job, true, &mut |_| ()).await?;
        Ok(image.version)
    }

    /// Whether a job without a password gets the image.
    pub(super) async fn has(&self, workspace: &str, name: &str) -> bool {
        self.resolve(&job(workspace, name, false)).await.is_ok()
    }
}
