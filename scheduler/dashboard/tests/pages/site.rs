//! The pages about the site: overview, GPUs, queue, workspace, usage, events and health.

use http::StatusCode;
use http::header::CONTENT_TYPE;

use crate::Pages;
use crate::cluster::EVIL;

/// The markup of the section with this ID.
fn part<'a>(page: &'a str, id: &str) -> &'a str {
    let (_, rest) = page.split_once(&format!("id=\"{id}\"")).unwrap();
    rest.split("</section>").next().unwrap()
}

#[tokio::test]
async fn the_overview_names_who_holds_idle_gpus_and_why_jobs_failed() {
    let pages = Pages::open().await;
    let page = pages.get("ty_carla", "/ui").await.text;
    assert!(
        part(&page, "gpus").contains("<strong>60</strong> held but idle"),
        "{page}"
    );
    let first = part(&page, "holders").split("</tr>").nth(1).unwrap();
    assert!(
        first.contains("carla") && first.contains("12 idle for 25 min"),
        "{first}"
    );
    assert!(
        part(&page, "attention").contains("60 GPUs of 5 jobs idle"),
        "{page}"
    );
    assert!(
        part(&page, "failed").contains("CUDA out of memory"),
        "{page}"
    );
    let restarts = part(&page, "restarts");
    assert!(
        restarts.contains("2 restarts") && restarts.contains("no progress"),
        "{restarts}"
    );
    for (user, offered) in [("ty_alice", 5), ("ty_reader", 0)] {
        let idle = pages.get(user, "/ui/gpus?show=idle").await.text;
        assert_eq!(idle.matches(" idle for ").count(), 5, "{idle}");
        assert_eq!(idle.matches("do=cancel").count(), offered, "{user}");
    }
    let map = pages.get("ty_alice", "/ui/nodes").await.text;
    // The legend has one more.
    assert_eq!(map.matches(" idle\"></i>").count(), 61);
}

#[tokio::test]
async fn every_page_tells_that_a_scheduler_is_missing_and_knows_the_others() {
    let pages = Pages::open().await;
    for address in ["/ui/jobs", "/ui/usage", "/ui/nothing", "/ui/schedulers"] {
        let page = pages.get("ty_carla", address).await.text;
        assert!(
            page.contains("2 of 3 schedulers respond.</strong> Scheduler 3 is missing."),
            "{address}"
        );
        assert!(
            page.contains("href=\"https://yard2.example.org:7480/ui\""),
            "{address}"
        );
    }
    let anonymous = pages.get("", "/ui/schedulers").await;
    assert!(!anonymous.text.contains("yard2"));
}

#[tokio::test]
async fn a_queue_marks_guesses_and_offers_hold_only_for_own_jobs() {
    let pages = Pages::open().await;
    let address = "/ui/clusters/vision/h100";
    for (user, holds, releases) in [("ty_alice", 12, 1), ("ty_carla", 3, 0), ("ty_reader", 0, 0)] {
        let page = pages.get(user, address).await.text;
        assert!(
            page.contains("in ~10 min") && page.contains("Nodes are busy"),
            "{page}"
        );
        assert_eq!(page.matches("at an unknown time").count(), 1, "{page}");
        let offered = (
            page.matches("h100/hold").count(),
            page.matches("h100/release").count(),
        );
        assert_eq!(offered, (holds, releases), "{user}");
    }
    let forged = pages
        .post("ty_alice", &format!("{address}/hold"), "job=x")
        .await;
    assert_eq!(forged.status, StatusCode::FORBIDDEN);
}

#[tokio::test]
async fn a_filter_that_cannot_be_read_keeps_its_page_and_marks_its_field() {
    let pages = Pages::open().await;
    for (address, field) in [
        (
            "/ui/usage?from=yesterday",
            "name=\"from\" value=\"yesterday\"",
        ),
        ("/ui/usage?from=2026-11-05&to=2026-11-01", "name=\"to\""),
        ("/ui/events?prefix=jobs", "name=\"prefix\" value=\"jobs\""),
    ] {
        let page = pages.get("ty_alice", address).await;
        assert_eq!(page.status, StatusCode::OK, "{address}");
        let input = page
            .text
            .split_once(field)
            .unwrap()
            .1
            .split('>')
            .next()
            .unwrap();
        assert!(
            input.contains("aria-invalid=\"true\"") && page.text.contains("field-error"),
            "{address}"
        );
    }
    let refused = pages.get("ty_alice", "/ui/usage.csv?by=colour").await;
    assert_eq!(refused.status, StatusCode::BAD_REQUEST);
}

#[tokio::test]
async fn usage_is_downloaded_with_the_columns_of_the_command() {
    let pages = Pages::open().await;
    let file = pages.get("ty_alice", "/ui/usage.csv?by=user").await;
    assert_eq!(file.headers[CONTENT_TYPE], "text/csv; charset=utf-8");
    let lines: Vec<&str> = file.text.lines().collect();
    assert!(lines[0].starts_with("name,gpu_hours,node_hours,attempts,productive_gpu_hours,"));
    assert!(
        lines[1].starts_with("alice,48211.4,6100.2,1204,"),
        "{lines:?}"
    );
}

#[tokio::test]
async fn texts_of_users_stay_text_on_the_pages_about_the_site() {
    let pages = Pages::open().await;
    for address in ["/ui", "/ui/workspaces/vision", "/ui/health", "/ui/events"] {
        let page = pages.get("ty_alice", address).await.text;
        assert!(
            page.contains("&lt;script&gt;") && !page.contains(EVIL),
            "{address}"
        );
        assert!(!page.contains("have been upgraded"), "{address}: {page}");
    }
    let events = pages.get("ty_alice", "/ui/events?prefix=nodes/").await.text;
    assert!(
        events
            .contains("drained in <a href=\"/ui/clusters/vision/h100\">vision/h100</a>: new disks"),
        "{events}"
    );
}
