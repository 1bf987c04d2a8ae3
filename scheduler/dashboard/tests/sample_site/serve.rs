//! The dashboard over a made-up site, for eyes: a thousand nodes in all conditions, ten thousand
//! jobs, and names that try to be markup.
//!
//! `cargo run -p trainyard-dashboard --example pages -- 127.0.0.1:8080`, then sign in with one of
//! the tokens that it prints.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    reason = "the made-up site is shared with tests, which stop at the first surprise"
)]
#![allow(missing_docs, unreachable_pub)]

mod cluster;
mod grpc;
mod job_files;
mod people;
mod places;
mod sample;
mod search;
mod summaries;

use sample::Sample;

#[tokio::main]
async fn main() {
    let address = std::env::args()
        .nth(1)
        .unwrap_or_else(|| "127.0.0.1:8080".to_owned());
    let listener = tokio::net::TcpListener::bind(&address).await.unwrap();
    println!("http://{address}/ui, until Ctrl-C");
    for (token, who) in [
        ("ty_alice", "may do everything"),
        ("ty_carla", "may work in one workspace"),
        ("ty_reader", "may only read"),
        ("ty_nobody", "has no role"),
        ("ty_new", "has a site without anything"),
    ] {
        println!("  {token:10} {who}");
    }
    let (sample, mut changes) = Sample::new();
    let router = trainyard_dashboard::router(people::site(sample).await);
    tokio::spawn(async move { axum::serve(listener, router).await.unwrap() });
    while let Some((user, verb, _)) = changes.recv().await {
        println!("{user}: {verb}");
    }
}
