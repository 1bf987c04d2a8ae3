//! The files of one failed job, and the usage of any job.

use prost::Message;
use trainyard_proto::v1::*;

use crate::cluster::{EVIL, ago};
use crate::grpc::{Answer, many, one};

/// The job that has these files.
const JOB: &str = "workspaces/vision/experiments/resnet/jobs/train-00909";

/// Names and contents. Every directory has the same.
fn files() -> Vec<(&'static str, Vec<u8>)> {
    let steps = (1..=30_000).map(|step| format!("step {step} done\n"));
    let warnings: String = (1..=30).map(|it| format!("warning {it}\n")).collect();
    let stderr = format!("{warnings}\x1b[31mRuntimeError\x1b[0m: {EVIL}\n");
    vec![
        ("page.png", EVIL.into()),
        ("plot.png", b"\x89PNG\r\n\x1a\n\0".to_vec()),
        ("stderr-0.txt", stderr.into()),
        ("stdout-0.txt", steps.collect::<String>().into()),
        ("stdout-1.txt", b"step 29999 done\n".to_vec()),
    ]
}

fn usage() -> JobUsage {
    let point = |step: u8| UsagePoint {
        offset_seconds: u32::from(step) * 60,
        sampled_seconds: 60.0,
        gpu_percent: Some(f32::from(80 + step % 3 * 5)),
        gpu_memory_mib: 61_000.0,
        cpus: 12.0,
        memory_mib: 20_000.0 + 100.0 * f32::from(step),
        ..UsagePoint::default()
    };
    let curve = UsageCurve {
        step_seconds: 60,
        points: (0..30).map(point).collect(),
        end_seconds: 1_800.0,
        ..Default::default()
    };
    let usage = AttemptUsage {
        curve: Some(curve),
        ..AttemptUsage::default()
    };
    JobUsage {
        gpu_hours: 2.0,
        goodput: Some(Goodput {
            productive_gpu_hours: 1.5,
            idle_gpu_hours: 0.5,
            ..Goodput::default()
        }),
        attempts: vec![JobAttemptUsage {
            number: 1,
            start_time: ago(2_000),
            usage: Some(usage),
        }],
        ..JobUsage::default()
    }
}

/// The answer to a call about these; `None` for any other call.
pub fn instead(path: &str, request: &[u8]) -> Option<Answer> {
    match path {
        "UsageService/GetJobUsage" => Some(one(&usage())),
        "JobService/ListJobFiles" => {
            ListJobFilesRequest::decode(request)
                .ok()
                .filter(|it| it.name == JOB)?;
            let info = |(name, data): (&str, Vec<u8>)| FileInfo {
                name: name.into(),
                size_bytes: data.len() as u64,
                ..FileInfo::default()
            };
            let files = files().into_iter().map(info).collect();
            Some(one(&ListJobFilesResponse {
                files,
                ..ListJobFilesResponse::default()
            }))
        }
        "JobService/StreamLogs" => {
            let request = StreamLogsRequest::decode(request)
                .ok()
                .filter(|it| it.name == JOB)?;
            let (_, data) = files()
                .into_iter()
                .find(|(name, _)| *name == request.file)?;
            let rest = data
                .get(usize::try_from(request.offset).ok()?..)
                .unwrap_or_default();
            let pieces = (request.offset..)
                .step_by(50_000)
                .zip(rest.chunks(50_000))
                .map(|(offset, data)| {
                    StreamLogsResponse {
                        offset,
                        data: data.to_vec().into(),
                        ..StreamLogsResponse::default()
                    }
                    .encode_to_vec()
                });
            Some(many(pieces.collect(), false))
        }
        _ => None,
    }
}
