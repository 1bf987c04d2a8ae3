//! Which version a job gets, and how often the registry is asked.

use crate::container::ContainerSpec;
use crate::container::tests::{Node, id, job};

/// A job that has named no registry.
fn local(name: &str) -> ContainerSpec {
    let mut job = job("a", name, false);
    job.access.is_local_name = true;
    job
}

#[tokio::test]
async fn a_job_gets_the_latest_push_and_its_sweep_keeps_the_first() {
    let (node, mut sweep) = (Node::new(), job("a", "x", false));
    sweep.access.sweep = "sweep".to_owned();
    node.push("x", 1);
    let first = node.resolve(&sweep).await.unwrap();
    assert_eq!(first.digest, format!("sha256:{}", id(1)));
    node.push("x", 2);
    assert_eq!(node.resolve(&job("a", "x", false)).await.unwrap().id, id(2));
    assert_eq!(node.resolve(&sweep).await.unwrap(), first);
    assert_eq!(node.requests(), 2);
}

#[tokio::test]
async fn jobs_that_start_together_pull_once() {
    let (node, job) = (Node::new(), job("a", "x", false));
    node.push("x", 1);
    let (a, b, c) = tokio::join!(node.resolve(&job), node.resolve(&job), node.resolve(&job));
    assert_eq!([a, b, c].map(|it| it.unwrap().id), [id(1), id(1), id(1)]);
    assert_eq!(node.requests(), 1);
}

#[tokio::test]
async fn the_copy_serves_if_the_registry_is_down_but_not_if_a_newer_version_does_not_fit() {
    let (node, job) = (Node::new(), job("a", "x", false));
    node.push("x", 1);
    node.resolve(&job).await.unwrap();
    node.push("x", 2);
    node.set("down");
    let copy = node.resolve(&job).await.unwrap();
    assert!(copy.id == id(1) && copy.warning.contains("may be outdated"));
    node.unset("down");
    node.set("full");
    // The outdated version makes room.
    assert_eq!(node.resolve(&job).await.unwrap().id, id(2));
    assert_eq!(node.images().await, [2]);
}

#[tokio::test]
async fn a_name_with_a_host_asks_its_registry_although_the_image_was_built_here() {
    for digest in [String::new(), format!("\"r.example/x@sha256:{}\"", id(1))] {
        let (node, job) = (Node::new(), job("a", "x", false));
        node.load("x", 1);
        node.write(&format!("images/{}", id(1)), &digest);
        let copy = node.resolve(&job).await.unwrap();
        assert!(copy.id == id(1) && copy.digest.is_empty());
        node.push("x", 2);
        node.set("down");
        assert_eq!(node.resolve(&job).await.unwrap().id, id(1));
        node.unset("down");
        assert_eq!(node.resolve(&job).await.unwrap().id, id(2));
    }
}

#[tokio::test]
async fn an_image_that_was_built_here_and_pushed_has_the_registrys_digest() {
    let node = Node::new();
    node.load("x", 1);
    node.push("x", 1);
    let digests = [7, 1].map(|digest| format!("\"r.example/x@sha256:{}\"", id(digest)));
    node.write(&format!("images/{}", id(1)), &digests.join(","));
    let version = node.resolve(&job("a", "x", false)).await.unwrap();
    assert_eq!(version.digest, format!("sha256:{}", id(1)));
}

#[tokio::test]
async fn under_a_local_name_only_an_image_that_the_registry_knows_is_replaced() {
    let node = Node::new();
    // podman gives a digest to the images that it builds.
    for (name, version) in [("podman", 1), ("pulled", 2)] {
        node.load(name, version);
        let digest = format!("\"r.example/{name}@sha256:{}\"", id(version));
        node.write(&format!("images/{}", id(version)), &digest);
    }
    node.load("docker", 3);
    node.push("pulled", 2);
    for (name, expected) in [("podman", 1), ("docker", 3), ("podman", 1), ("pulled", 9)] {
        node.push(name, 9);
        let version = node.resolve(&local(name)).await.unwrap();
        assert_eq!(version.id, id(expected), "{name}");
        assert_eq!(version.digest.is_empty(), expected != 9, "{name}");
    }
    assert_eq!(node.requests(), 3);
}

#[tokio::test]
async fn the_version_of_another_node_is_pulled_by_its_digest_and_replaces_no_built_image() {
    let (first, second, job) = (Node::new(), Node::new(), local("x"));
    first.push("x", 1);
    let version = first.resolve(&job).await.unwrap();
    let fetch = async || second.runtime.fetch(&job, &version, &mut |_| ()).await;
    second.load("x", 7);
    assert!(fetch().await.unwrap().is_err());
    second.push("x", 1);
    second.push("x", 2);
    assert_eq!(fetch().await.unwrap().unwrap().version.id, id(1));
    assert_eq!(second.resolve(&job).await.unwrap().id, id(7));
}
