//! Which workspaces an image serves that one of them has pulled with a password.

use super::*;

/// The node's copy serves the workspace that pulled it. Another one needs the password, also if it
/// names the image by its digest.
pub(super) fn check_private(
    cluster: &Cluster,
    image: &str,
    job: &JobFile,
    with_password: &JobFile,
) {
    cluster.submit("colleague", job).unwrap();
    succeed(cluster, "colleague");
    let shown = cluster.show("colleague").unwrap();
    let digest = text(&shown, "/attempts/0/nodes/0/status/image/digest");
    let repository = image.rsplit_once(':').unwrap().0;
    let by_digest = in_image(job.clone(), &format!("{repository}@{digest}"));
    let logs = cluster.open_folder("shares/other").unwrap();
    for line in [
        format!(
            "workspace create -n other --bind-storage logs=hostPath:{}",
            logs.display()
        ),
        format!("experiment create -w other -n {EXPERIMENT}"),
        format!("cluster share -w {WORKSPACE} -n {CLUSTER} --with other"),
    ] {
        cluster.command(line.split(' ')).unwrap();
    }
    for (name, file, succeeds) in [
        ("by-tag", job, false),
        ("by-digest", &by_digest, false),
        ("with-password", with_password, true),
    ] {
        let path = cluster.write_job(name, file).unwrap();
        let place = format!("-w other -e {EXPERIMENT} -n {name}");
        let line = format!("job create {place} -c {CLUSTER} -f {path}");
        cluster.command(line.split(' ')).unwrap();
        let waited = cluster
            .attempt(format!("job wait {place}").split(' '))
            .unwrap();
        assert_eq!(waited.success().is_ok(), succeeds, "{name}");
        let shown = cluster
            .command(format!("job show {place} -o json").split(' '))
            .unwrap();
        let is_withheld = format!("{shown:?}").contains("password of another workspace");
        assert_eq!(is_withheld, !succeeds, "{shown:?}");
    }
}
