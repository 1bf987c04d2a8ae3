//! Tells the schedulers whether this node would refuse an image, before a job is accepted.

use trainyard_proto::v1::CheckImageHereRequest;
use trainyard_shared::job::image::qualified;

use super::registries::check;
use super::runtime::Runtime;

/// Why a node refuses all images.
pub(crate) const NO_RUNTIME: &str = "this node has no container runtime; install podman, docker, apptainer or enroot, or bind the image to the host";

/// Why a job with this image would fail on the node, whatever a registry says.
pub(crate) async fn refusal(
    runtime: Option<&Runtime>,
    allowed: Option<&[String]>,
    request: &CheckImageHereRequest,
) -> Option<String> {
    let Some(runtime) = runtime else {
        return Some(NO_RUNTIME.to_owned());
    };
    let image = qualified(&request.image);
    if image.starts_with('/') {
        return runtime
            .check_file(&image)
            .err()
            .filter(|_| !request.is_bound || runtime.runs_as_root());
    }
    let why = check(allowed, &image).err()?;
    match runtime.find_image(&image, &image).await {
        Some(copy) => runtime.was_pulled(&image, &copy.version.id).then_some(why),
        // A runtime that fails also finds no image.
        None => runtime.image_ids().await.ok().map(|_| why),
    }
}
