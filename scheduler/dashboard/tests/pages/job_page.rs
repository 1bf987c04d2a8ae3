//! The page of a job, its log and files, and the comparison of chosen jobs.

use axum::body::Body;
use http::header::{CONTENT_DISPOSITION, CONTENT_TYPE, COOKIE};
use http::{Request, StatusCode};
use serde_json::Value;
use tower::ServiceExt as _;

use crate::Pages;

const JOB: &str = "/ui/jobs/vision/resnet/train-00909";

async fn get(pages: &Pages, address: &str) -> String {
    let answer = pages.get("ty_alice", address).await;
    assert_eq!(answer.status, StatusCode::OK, "{address}: {}", answer.text);
    answer.text
}

/// The value of the first attribute that starts like this.
fn attribute(text: &str, name: &str, start: &str) -> String {
    let (_, rest) = text
        .split_once(&format!("{name}=\"{start}"))
        .unwrap_or_else(|| panic!("no {name}: {text}"));
    format!(
        "{start}{}",
        rest.split_once('"').unwrap().0.replace("&amp;", "&")
    )
}

#[tokio::test]
async fn every_tab_of_a_failed_job_starts_with_the_end_of_its_stderr() {
    let pages = Pages::open().await;
    for (tab, expected) in [
        ("log", ">Rank 1</option>"),
        ("metrics", "has not printed any metrics"),
        ("resources", "average 85 %, peak 90 %"),
        (
            "files&output=out&directory=a/b/c",
            "directory=a%2Fb&amp;tab=files\">↑ Up",
        ),
        ("definition", "nodeCount: 1\n"),
        ("connect", "trainyard job logs -n vision/resnet/train-00909"),
    ] {
        let page = get(&pages, &format!("{JOB}?tab={tab}")).await;
        let (summary, panel) = page.split_once("id=\"panel\"").unwrap();
        assert!(
            summary.contains("warning 30\nRuntimeError: &lt;script&gt;"),
            "{summary}"
        );
        assert!(
            summary.contains(">warning 12\n") && !page.contains("<script>"),
            "{page}"
        );
        assert!(panel.contains(expected), "{tab}: {panel}");
    }
}

#[tokio::test]
async fn earlier_parts_of_a_log_join_without_a_gap() {
    let pages = Pages::open().await;
    let source = attribute(&get(&pages, JOB).await, "data-source", JOB);
    let events = get(&pages, &format!("{source}&align=1")).await;
    let (_, rest) = events.split_once("event: start\nid: ").unwrap();
    let mut to: u64 = rest.lines().next().unwrap().parse().unwrap();
    let texts = events
        .lines()
        .filter_map(|line| serde_json::from_str::<String>(line.strip_prefix("data: ")?).ok());
    let mut log: String = texts.collect();
    assert!(to > 300_000 && log.starts_with("step "), "{to}");
    while to > 0 {
        let part = get(&pages, &format!("{JOB}/text?file=stdout-0.txt&to={to}")).await;
        let part: Value = serde_json::from_str(&part).unwrap();
        log.insert_str(0, part["text"].as_str().unwrap());
        assert!(log.starts_with("step ") && part["from"].as_u64().unwrap() < to);
        to = part["from"].as_u64().unwrap();
    }
    assert!(
        log.lines()
            .eq((1..=30_000).map(|step| format!("step {step} done")))
    );
}

#[tokio::test]
async fn a_search_covers_whole_files_says_where_it_stopped_and_leads_to_the_line() {
    let pages = Pages::open().await;
    let search = format!("{JOB}/search?file=stdout-0.txt&q=");
    let found = get(&pages, &format!("{search}STEP+29999")).await;
    assert!(
        found.contains("1 matching line</strong> in the whole file") && found.contains(">29,999<"),
        "{found}"
    );
    let link = attribute(&found, "href", JOB);
    let at = link.split_once("&at=").unwrap().1;
    let part = get(&pages, &format!("{JOB}/text?file=stdout-0.txt&from={at}")).await;
    assert!(
        part.contains("\"step 29999 done\\nstep 30000 done\\n\""),
        "{part}"
    );

    let first = get(&pages, &format!("{search}99+done&all=1")).await;
    assert!(
        first.contains("The search stopped at") && first.contains("stdout-0.txt:9,999<"),
        "{first}"
    );
    let mut last = first;
    for start in ["10,099", "20,099"] {
        last = get(&pages, &attribute(&last, "data-continue", JOB)).await;
        assert!(last.contains(&format!("stdout-0.txt:{start}<")), "{last}");
    }
    let last = get(&pages, &attribute(&last, "data-continue", JOB)).await;
    assert!(
        last.contains("stdout-1.txt:1<") && !last.contains("stopped"),
        "{last}"
    );

    let evil = get(&pages, &format!("{search}%3Cscript%3E&all=1")).await;
    assert!(
        evil.contains("<mark>&lt;script&gt;</mark>") && !evil.contains("<script"),
        "{evil}"
    );
    assert!(
        get(&pages, &format!("{search}{}", "x".repeat(201)))
            .await
            .contains("between 1 and 200")
    );
}

#[tokio::test]
async fn only_a_real_image_is_shown_as_an_image() {
    let pages = Pages::open().await;
    for (file, kind) in [
        ("plot.png", "image/png"),
        ("page.png", "application/octet-stream"),
    ] {
        let is_image = kind == "image/png";
        let page = get(&pages, &format!("{JOB}?tab=files&file={file}")).await;
        assert_eq!(page.contains("<img "), is_image, "{page}");
        assert!(!page.contains("<script>"), "{page}");
        let request = Request::get(format!("{JOB}/file?file={file}&inline=1"))
            .header(COOKIE, "trainyard=ty_alice");
        let answer = pages
            .router
            .clone()
            .oneshot(request.body(Body::empty()).unwrap())
            .await
            .unwrap();
        assert_eq!(answer.headers()[CONTENT_TYPE], kind);
        let how = if is_image { "inline" } else { "attachment" };
        assert_eq!(
            answer.headers()[CONTENT_DISPOSITION],
            format!("{how}; filename*=UTF-8''{}", file.replace('.', "%2E"))
        );
    }
}

#[tokio::test]
async fn chosen_jobs_are_ranked_and_none_is_left_out_silently() {
    let pages = Pages::open().await;
    let chosen = "job=vision/sweeps/lr-9&job=vision/sweeps/lr-2&job=vision/resnet/train-00909&job=vision/sweeps/gone&job=%3C";
    let page = get(&pages, &format!("/ui/compare?{chosen}")).await;
    let rows = page.split("name=\"job\" value=\"").skip(1);
    let rows: Vec<&str> = rows.map(|row| row.split('"').next().unwrap()).collect();
    assert_eq!(
        rows,
        [
            "vision/sweeps/lr-2",
            "vision/sweeps/lr-9",
            "vision/resnet/train-00909"
        ]
    );
    assert!(
        page.contains("lr-2</a> with loss 0.3") && page.contains("accuracy<br>highest"),
        "{page}"
    );
    assert!(page.contains(">--seed</th>"), "{page}");
    assert_eq!(page.matches("Left out: 1 job").count(), 2, "{page}");
    let curves = get(&pages, &attribute(&page, "data-load", "/ui/compare")).await;
    assert_eq!(curves.matches("<figure").count(), 3, "{curves}");
    assert!(
        get(&pages, "/ui/compare")
            .await
            .contains("no jobs to compare")
    );
}
