//! What housekeeping removes, and what it keeps.

use super::*;
use crate::container::records::hash;
use crate::container::tests::{Node, id, job};
use crate::os::clock;

async fn pull(node: &Node, name: &str, version: u32) {
    node.push(name, version);
    node.resolve(&job("a", name, false)).await.unwrap();
}

#[tokio::test]
async fn only_unused_images_that_the_agent_pulled_are_removed() {
    let node = Node::new();
    let pulled = ["old", "queued", "queued", "renamed", "gone", "starting"];
    for (name, version) in pulled.into_iter().zip(1..) {
        pull(&node, name, version).await;
    }
    node.load("kept", 4);
    node.load("renamed", 7);
    node.unset(&format!("images/{}", id(5)));
    node.load("foreign", 8);
    let (runtime, needed) = (&node.runtime, ["r.example/queued".to_owned()]);
    let now_s = clock::unix_ms() / 1_000;
    assert!(
        runtime
            .remove_unused(&needed, now_s - 3_600)
            .await
            .is_empty()
    );
    tokio::time::sleep(Duration::from_secs(1)).await;
    let _starting = Claim::new(runtime, &id(6));
    let removed = runtime.remove_unused(&needed, now_s + 1).await;
    assert_eq!(removed, ["r.example/old", "r.example/queued"]);
    assert_eq!(node.images().await, [3, 4, 6, 7, 8]);
    assert_eq!(runtime.records().len(), 2);
}

#[tokio::test]
async fn a_full_store_loses_the_least_recently_used_image_and_no_other() {
    let node = Node::new();
    node.load("foreign", 1);
    pull(&node, "used", 2).await;
    pull(&node, "idle", 3).await;
    let used = Record::pulled("r.example/used", &id(2));
    tokio::time::sleep(Duration::from_millis(2)).await;
    node.runtime.note_use(&used, None);
    node.set("full");
    pull(&node, "new", 4).await;
    assert_eq!(node.images().await, [1, 2, 4]);
}

#[tokio::test]
async fn a_cache_stays_while_its_container_runs() {
    let (node, own) = (Node::new(), Container::of(std::process::id().cast_signed()));
    let caches = [("used", own.ok()), ("idle", None)].map(|(name, container)| {
        let record = Record::of(Kind::Cache, "x", "", name);
        node.runtime.record(&record, container).unwrap();
        let directory = node.runtime.directory_of(&record);
        fs::create_dir_all(directory.join("pip")).unwrap();
        directory
    });
    node.runtime.remove_unused(&[], u64::MAX).await;
    assert_eq!(caches.map(|it| it.exists()), [true, false]);
}

#[tokio::test]
async fn the_record_of_an_earlier_release_still_counts() {
    let node = Node::new();
    node.load("x", 1);
    fs::create_dir_all(node.runtime.state.join("pulled")).unwrap();
    let text = format!(
        r#"{{"image":"r.example/x","id":"sha256:{}","used_s":5}}"#,
        id(1)
    );
    node.write(&format!("state/pulled/{}", hash("sh r.example/x")), &text);
    assert!(node.runtime.remove_unused(&[], 5).await.is_empty());
    assert_eq!(node.runtime.remove_unused(&[], 6).await, ["r.example/x"]);
}
