//! The table `[node_test]`: when nodes are tested automatically, and the defaults of
//! `trainyard node test`.

use serde::Deserialize;
use toml::Spanned;
use trainyard_core::node_tests::Policy;
use trainyard_proto::v1::TestNodesRequest;
use trainyard_shared::job::image::Reference;
use trainyard_shared::text::duration;

use super::error::{ConfigError, ErrorAt};

/// Most directories of a test.
const MAX_STORAGE: usize = 32;
/// Most bytes of a path.
const PATH_MAX: usize = 1_024;
/// Longest wait for a busy node.
const MAX_WAIT_S: i64 = 30 * 86_400;

/// What `[node_test]` says.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct NodeTestConfig {
    /// When nodes are tested automatically.
    pub policy: Policy,
    defaults: TestNodesRequest,
}

/// The bandwidth is never NaN.
impl Eq for NodeTestConfig {}

impl NodeTestConfig {
    /// The request, with the site's settings where it has none.
    pub fn fill(&self, request: TestNodesRequest) -> TestNodesRequest {
        fn or<T: Default + PartialEq>(given: T, site: T) -> T {
            if given == T::default() { site } else { given }
        }
        let site = self.defaults.clone();
        TestNodesRequest {
            image: or(request.image, site.image),
            storage: or(request.storage, site.storage),
            python: or(request.python, site.python),
            min_bandwidth_gbps: or(request.min_bandwidth_gbps, site.min_bandwidth_gbps),
            dcgm_level: or(request.dcgm_level, site.dcgm_level),
            ..request
        }
    }
}

/// Settings of automatic tests, and defaults for the flags of `trainyard node test`.
#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields, expecting = "a table")]
pub(super) struct FileNodeTest {
    /// How often each idle node is [tested automatically](docs/admin/node-test.md#automatic-tests),
    /// such as `"24h"`. Default: never.
    interval: Option<Spanned<String>>,
    /// Whether a quarantined node must pass a test before it returns. Default: false.
    after_quarantine: bool,
    /// The image for the container check, and for the all-reduce if it has PyTorch or nccl-tests.
    image: String,
    /// Directories that jobs must be able to write to, in addition to the cluster's volumes.
    storage: Vec<String>,
    /// The Python interpreter on the hosts. Default: the first one that has PyTorch.
    python: String,
    /// The lowest acceptable all-reduce bandwidth of a pair of nodes, in Gbit/s.
    min_bandwidth_gbps: f64,
    /// The run level of `dcgmi diag`, from 1 to 4. Default: 1.
    dcgm_level: u32,
}

pub(super) fn check(
    file: Option<Spanned<FileNodeTest>>,
    at: ErrorAt<'_>,
) -> Result<NodeTestConfig, ConfigError> {
    let start = file.as_ref().map_or(0, |it| it.span().start);
    let file = file.map(Spanned::into_inner).unwrap_or_default();
    let interval_s = file.interval.map(|text| {
        let wrong = |problem| at(text.span().start, format!("interval: {problem}"));
        match duration::parse(text.get_ref()) {
            Ok(length) if length.seconds > 0 => Ok(length.seconds),
            Ok(_) => Err(wrong(
                "must be at least a second; remove it to turn periodic tests off".to_owned(),
            )),
            Err(error) => Err(wrong(error.to_string())),
        }
    });
    let policy = Policy {
        interval_s: interval_s.transpose()?,
        after_quarantine: file.after_quarantine,
    };
    let defaults = TestNodesRequest {
        image: file.image,
        storage: file.storage,
        python: file.python,
        min_bandwidth_gbps: file.min_bandwidth_gbps,
        dcgm_level: file.dcgm_level,
        ..TestNodesRequest::default()
    };
    match mistake(&defaults) {
        Some((key, problem)) => Err(at(start, format!("{key}: {problem}"))),
        None => Ok(NodeTestConfig { policy, defaults }),
    }
}

/// The first invalid setting of a test, and what is wrong with it.
pub fn mistake(request: &TestNodesRequest) -> Option<(&'static str, String)> {
    // Nodes expand `$NAME` in environment variables.
    let is_plain =
        |path: &str| path.len() <= PATH_MAX && !path.contains(|c: char| c == '$' || c.is_control());
    let is_directory = |path: &String| path.starts_with('/') && is_plain(path);
    let (field, problem) =
        if request.storage.len() > MAX_STORAGE || !request.storage.iter().all(is_directory) {
            (
                "storage",
                "must be at most 32 absolute paths, without `$` or control characters",
            )
        } else if !is_plain(&request.python) {
            (
                "python",
                "must be the name or path of a program, without `$` or control characters",
            )
        } else if !(0.0..=1e6).contains(&request.min_bandwidth_gbps) {
            (
                "min_bandwidth_gbps",
                "must be a number of Gbit/s between 0 and 1000000",
            )
        } else if request.dcgm_level > 4 {
            ("dcgm_level", "must be between 1 and 4")
        } else if request
            .wait
            .is_some_and(|it| !(0..=MAX_WAIT_S).contains(&it.seconds))
        {
            ("wait", "must be between zero and 30 days")
        } else {
            let image = Some(&request.image).filter(|it| !it.is_empty())?;
            return Reference::parse(image)
                .err()
                .map(|error| ("image", error.to_string()));
        };
    Some((field, problem.to_owned()))
}
