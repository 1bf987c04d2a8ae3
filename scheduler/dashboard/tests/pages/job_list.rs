//! The job list and New job. Bulk actions need real schedulers, and are tested in `tests/e2e`.

use http::StatusCode;
use http::header::LOCATION;

use super::Pages;

fn assert_has(page: &str, parts: &[&str]) {
    for part in parts {
        assert!(page.contains(part), "{part} is not in {page}");
    }
}

#[tokio::test]
async fn the_list_has_counts_reasons_and_an_array_with_its_parameters() {
    let pages = Pages::open().await;
    let waiting = pages.get("ty_alice", "/ui/jobs?state=queued").await.text;
    assert_has(
        &waiting,
        &[
            "Waiting <span class=\"quiet\">732<",
            "692 of 1,000 jobs",
            "692 queued, 8 running, 9 failed, 291 succeeded",
            "Quota reached",
            "Cancel all",
        ],
    );
    let array = pages.get("ty_alice", "/ui/jobs?array=sweep-1").await.text;
    assert_has(
        &array,
        &[
            "Array lr-*",
            "sort=parameter.LR",
            ">0.0002<",
            "&lt;script&gt;",
        ],
    );
    let reader = pages.get("ty_reader", "/ui/jobs").await.text;
    assert!(
        reader.contains("value=\"compare\"")
            && !reader.replace("Cancelling", "").contains("Cancel")
            && !reader.contains("value=\"hold\"")
    );
}

#[tokio::test]
async fn a_search_that_cannot_be_read_keeps_the_page_and_marks_the_field() {
    let pages = Pages::open().await;
    for (query, error) in [
        ("q=colour+%3D+%3Cb%3E", ">colour is not a field<"),
        ("q=%22open", "not closed"),
        ("workspace=%3Cb%3E", "search-error"),
    ] {
        let page = pages.get("ty_alice", &format!("/ui/jobs?{query}")).await;
        assert_eq!(page.status, StatusCode::OK);
        assert_has(&page.text, &["aria-invalid=\"true\"", error]);
        assert!(!page.text.contains("<b>"), "{}", page.text);
    }
}

#[tokio::test]
async fn a_selection_leads_to_compare_and_a_malformed_one_is_refused() {
    let pages = Pages::open().await;
    for (form, address) in [
        (
            "job:w/e/a=1&job:w/f/b=1",
            "/ui/compare?job=w%2Fe%2Fa&job=w%2Ff%2Fb",
        ),
        ("array:w/e/u=1", "/ui/compare/w/e?array=u"),
    ] {
        let done = pages
            .get("ty_alice", &format!("/ui/change?do=compare&{form}"))
            .await;
        assert_eq!(done.headers[LOCATION], address);
    }
    for form in [
        "do=cancel",
        "do=cancel&array:w/e/=1",
        "do=burn&all=1",
        "do=compare&all=1",
    ] {
        let refused = pages.get("ty_alice", &format!("/ui/change?{form}")).await;
        assert_eq!(refused.status, StatusCode::BAD_REQUEST, "{form}");
    }
}

#[tokio::test]
async fn an_ignored_key_is_shown_at_its_line_before_the_job_is_submitted() {
    let pages = Pages::open().await;
    let secret = pages.secret("ty_alice").await;
    let file = "nodeCount: 1%0Apriority: 5%0AstdOutErrPathPrefix: /tmp/l%0AcustomToolkitSettings: {commandLine: ls}";
    let form = format!("{secret}&place=vision/resnet&cluster=vision/h100&name=a&text={file}");
    let page = pages.post("ty_alice", "/ui/submit", &form).await.text;
    assert_has(
        &page,
        &[
            "Line 2</a>",
            "write schedulingPriority",
            "1 whole node",
            "16 GPU-hours",
            "would start now",
        ],
    );
    let is_submitted = || !pages.created().is_empty();
    assert!(!is_submitted());
    let (_, rest) = page.split_once("name=\"warned\" value=\"").unwrap();
    let warned = rest.split_once('"').unwrap().0;
    let changed = pages
        .post(
            "ty_alice",
            "/ui/submit",
            &format!("{form}%0AtoolType: custom&warned={warned}"),
        )
        .await;
    assert!(
        changed.text.contains("2 warnings") && !is_submitted(),
        "{}",
        changed.text
    );
    let done = pages
        .post("ty_alice", "/ui/submit", &format!("{form}&warned={warned}"))
        .await;
    assert!(done.status == StatusCode::SEE_OTHER && is_submitted());
}

#[tokio::test]
async fn the_form_marks_a_wrong_field_and_submits_a_right_one() {
    let pages = Pages::open().await;
    let secret = pages.secret("ty_alice").await;
    let form = format!(
        "{secret}&place=vision/resnet&cluster=vision/h100&name=a&command=echo+%3Cb%3E&gpus=2"
    );
    let wrong = pages
        .post("ty_alice", "/ui/submit", &format!("{form}&nodes=0"))
        .await;
    assert_eq!(wrong.status, StatusCode::UNPROCESSABLE_ENTITY);
    assert_has(
        &wrong.text,
        &["href=\"#nodes\"", "aria-invalid", "echo &lt;b&gt;"],
    );
    let file = pages
        .post("ty_alice", "/ui/submit", &format!("{form}&convert=file"))
        .await;
    assert_has(&file.text, &["name=\"text\"", "gpus: 2"]);
    assert!(pages.changed().is_empty());
    pages.post("ty_alice", "/ui/submit", &form).await;
    let spec = pages.created().remove(0).job.unwrap().spec.unwrap();
    assert_eq!(spec.resources_per_node.unwrap().gpus, Some(2));
    assert_eq!(
        spec.custom_toolkit_settings.unwrap().command_line,
        "echo <b>"
    );
}
