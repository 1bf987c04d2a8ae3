//! `squeue`: lists the jobs that are queued or running, or that ended in the last five minutes.

mod fields;

use std::cmp::Ordering;
use std::ffi::OsString;
use std::time::Duration;

use trainyard_proto::v1::ListJobSummariesRequest;

use crate::columns::Format;
use crate::error::Error;
use crate::getopt::{Command, Opt, Parsed};
use crate::job_filter::{self, Filter};
use crate::job_id::JobId;
use crate::job_state::State;
use crate::jobs::{self, Listing};
use crate::json::{self, Syntax};
use crate::output;
use crate::record::{Record, Viewer};
use crate::site::Site;
use fields::Field;

const DEFAULT_FORMAT: &str = "%.18i %.9P %.8j %.8u %.2t %.10M %.6D %R";
const LONG_FORMAT: &str = "%.18i %.9P %.8j %.8u %.8T %.10M %.9l %.6D %R";
const START_FORMAT: &str = "%.18i %.9P %.8j %.8u %.2t %.19S %.6D %20Y %R";
const STEP_FORMAT: &str = "%.15i %.8j %.9P %.8u %.9M %N";

#[rustfmt::skip]
const OPTIONS: &[Opt] = &[
    // Write `10042`, `10042_3` or `10042_[1-3]`. The ID of an array means all its jobs. For a
    // single job that is unknown or ended over five minutes ago, the exit status is 1.
    Opt::value("jobs", "IDS").short('j').works("Only these jobs"),
    // Names or UIDs. Your login name always means you, and your jobs are shown under it.
    Opt::value("user", "USERS").short('u').aliases(&["users"]).env(&["USERS"]).works("Only the jobs of these users"),
    Opt::flag("me").works("Only your jobs"),
    Opt::value("name", "NAMES").short('n').env(&["NAMES"]).works("Only jobs with these names"),
    Opt::value("partition", "NAMES").short('p').aliases(&["partitions"]).env(&["PARTITION"]).works("Only jobs in these partitions"),
    Opt::value("account", "NAMES").short('A').aliases(&["accounts"]).env(&["ACCOUNT"]).works("Only jobs of these accounts"),
    Opt::value("qos", "NAMES").short('q').env(&["QOS"]).works("Only jobs with these QOS names"),
    Opt::value("nodelist", "NODES").short('w').aliases(&["nodes"]).works("Only jobs on these nodes"),
    // `all` includes the jobs that ended in the last five minutes.
    Opt::value("states", "STATES").short('t').env(&["STATES"]).works("Only jobs in these states, or `all`"),
    Opt::optional("steps", "IDS").short('s').works("List running steps instead of jobs"),
    // It is `N/A` if it depends on a job without a time limit, or is over a year away.
    Opt::flag("start").works("List queued jobs with their expected start"),
    // Default: queued jobs that are alike share a row, such as `10042_[2-9%4]`.
    Opt::flag("array").short('r').env(&["ARRAY"]).works("One row for each job of an array"),
    Opt::flag("long").short('l').works("More columns"),
    // `%8j` pads on the right and `%.8j` on the left; longer values are cut. `%all` prints every
    // letter.
    Opt::value("format", "FORMAT").short('o').env(&["FORMAT"]).works("Columns by letter, such as \"%.10i %j\""),
    // Each is `NAME[:[.][WIDTH][SUFFIX]]`. Default width: 20.
    Opt::value("Format", "FIELDS").short('O').env(&["FORMAT2"]).works("Columns by name, such as JobID:10,Name"),
    // Default: `P,t,-Q`.
    Opt::value("sort", "LETTERS").short('S').env(&["SORT"]).works("Order of the rows, such as u,-M"),
    Opt::flag("noheader").short('h').works("Omit the header"),
    Opt::flag("noconvert").works("Show memory in MiB"),
    Opt::value("iterate", "SECONDS").short('i').works("Repeat at this interval"),
    // Roles decide which jobs you see.
    Opt::flag("all").short('a').no_effect(),
    Opt::flag("hide").no_effect(),
    // An installation is one Slurm cluster.
    Opt::value("clusters", "NAMES").short('M').no_effect(),
    Opt::flag("local").no_effect(),
    Opt::flag("federation").no_effect(),
    Opt::flag("sibling").no_effect(),
    Opt::flag("only-job-state").no_effect(),
    Opt::flag("array-unique").no_effect(),
    Opt::flag("verbose").short('v').no_effect(),
    Opt::flag("priority").short('P').warns("a job has one row, even if it is queued in several partitions"),
    Opt::value("licenses", "NAMES").short('L').refused("jobs have no licences"),
    Opt::value("reservation", "NAME").short('R').refused("select the reserved nodes with --nodelist"),
];

const COMMAND: Command = Command {
    usage: "squeue [OPTIONS]",
    about: "Lists queued and running jobs.",
    options: &[OPTIONS, json::OPTIONS],
    permute: true,
};

/// What to list, and how.
#[derive(Debug)]
struct Query {
    filter: Filter,
    states: Vec<State>,
    steps: bool,
    format: Format<&'static Field>,
    /// Each field, and whether its order is descending.
    order: Vec<(&'static Field, bool)>,
    /// Without the filter.
    request: ListJobSummariesRequest,
    syntax: Option<Syntax>,
    header: bool,
    /// Whether the date precedes the header.
    dated: bool,
}

impl Query {
    /// `given` is the command line, which takes precedence over `variables`.
    fn new(mut given: Parsed, mut variables: Parsed) -> Result<Query, Error> {
        const LAYOUTS: [&str; 5] = ["format", "Format", "long", "start", "steps"];
        let has_layout = LAYOUTS.iter().any(|name| given.has(name));
        variables
            .options
            .retain(|it| !(given.has(it.name) || has_layout && LAYOUTS.contains(&it.name)));
        given.options.extend(variables.options);

        let (steps, start) = (given.has("steps"), given.has("start"));
        let mut filter = Filter::new(&given)?;
        for list in given.all("steps") {
            filter.ids.extend(list.parse(JobId::list)?);
        }
        for word in given.text_words()? {
            if !steps && !given.has("jobs") {
                return Err(Error::usage(format!(
                    "unexpected argument {word}; select jobs with --jobs"
                )));
            }
            filter
                .ids
                .extend(JobId::list(word).map_err(Error::failure)?);
        }
        let states = match given.list("states")? {
            names if !names.is_empty() => State::list(&names).map_err(Error::failure)?,
            _ if start => vec![State::Pending],
            _ => vec![State::Pending, State::Running, State::Completing],
        };

        let letters = |text: &str| Format::letters(text, |letter| fields::by_letter(letter, steps));
        let format = match (given.last("format"), given.last("Format")) {
            (Some(format), _) => format.parse(letters)?,
            (None, Some(format)) => {
                format.parse(|text| Format::names(text, |name| fields::by_name(name, steps)))?
            }
            _ if steps => letters(STEP_FORMAT).map_err(Error::failure)?,
            _ if start => letters(START_FORMAT).map_err(Error::failure)?,
            _ if given.has("long") => letters(LONG_FORMAT).map_err(Error::failure)?,
            _ => letters(DEFAULT_FORMAT).map_err(Error::failure)?,
        };
        let order = match given.last("sort") {
            Some(sort) => sort.parse(|text| read_order(text, steps))?,
            None => {
                read_order(if start { "S,-Q" } else { "P,t,-Q" }, steps).map_err(Error::failure)?
            }
        };

        let mut request = ListJobSummariesRequest {
            fold_arrays: !given.has("array"),
            include_steps: steps,
            ..Default::default()
        };
        let fields = format.fields().chain(order.iter().map(|(field, _)| field));
        fields.for_each(|field| field.extend(&mut request));
        let syntax = Syntax::of(&given)?;
        if syntax.is_some() {
            json::queue::extend(&mut request);
        }
        Ok(Query {
            syntax,
            filter,
            states,
            steps,
            format,
            order,
            request,
            header: !given.has("noheader"),
            dated: given.has("long") || given.has("iterate"),
        })
    }

    async fn fetch(&self, site: &Site) -> Result<Listing, Error> {
        let mut request = self.request.clone();
        self.filter.extend(&mut request);
        request.states = job_filter::execution_states(&self.states);
        if self.states.iter().any(|state| state.has_ended()) {
            request.finished_since = Some(jobs::recently());
        }
        let listing = jobs::list_ids(site, request, &self.filter.ids).await?;
        if let ([], [id]) = (&listing.jobs[..], &self.filter.ids[..]) {
            jobs::require_recent(site, id.number).await?;
        }
        Ok(listing)
    }

    /// The selected jobs or steps, sorted.
    fn rows<'a>(&self, listing: &'a Listing, viewer: &'a Viewer) -> Vec<Record<'a>> {
        let jobs = listing.jobs.iter().map(|job| Record::new(job, viewer));
        let jobs =
            jobs.filter(|job| self.states.contains(&job.state()) && self.filter.matches(job));
        let records: Vec<Record<'_>> = if self.steps {
            (jobs.flat_map(|job| job.steps()))
                .filter(|step| step.state() == State::Running && self.filter.matches_step(step))
                .collect()
        } else {
            jobs.collect()
        };
        let keys = |record| {
            self.order
                .iter()
                .map(|(field, _)| (field.read)(record))
                .collect::<Vec<_>>()
        };
        let mut rows: Vec<_> = records
            .iter()
            .map(|record| (keys(record), record))
            .collect();
        rows.sort_by(|(one, _), (other, _)| {
            let pairs = one.iter().zip(other).zip(&self.order);
            let mut orders = pairs.map(|((one, other), (_, descending))| {
                if *descending {
                    other.cmp(one)
                } else {
                    one.cmp(other)
                }
            });
            orders
                .find(|order| order.is_ne())
                .unwrap_or(Ordering::Equal)
        });
        rows.into_iter().map(|(_, record)| *record).collect()
    }

    fn document<'a>(
        &self,
        syntax: Syntax,
        listing: &'a Listing,
        viewer: &'a Viewer,
    ) -> impl Iterator<Item = String> {
        let (key, describe): (_, fn(&Record<'_>) -> _) = if self.steps {
            ("steps", json::queue::step)
        } else {
            ("jobs", json::queue::job)
        };
        let records = self
            .rows(listing, viewer)
            .into_iter()
            .map(move |row| describe(&row));
        syntax.document(key, records, &viewer.cluster_name, listing.now)
    }

    fn table(&self, listing: &Listing, viewer: &Viewer) -> String {
        let mut text = String::new();
        if self.header {
            if self.dated {
                text = viewer
                    .clock
                    .format_as(listing.now, "%a %b %d %H:%M:%S %Y\n")
                    .unwrap_or_default();
            }
            self.format.write_row(&mut text, |field| field.title);
        }
        for record in &self.rows(listing, viewer) {
            self.format
                .write_row(&mut text, |field| (field.read)(record).text(record));
        }
        text
    }
}

/// Reads field letters, each optionally after `+` or `-`.
fn read_order(text: &str, steps: bool) -> Result<Vec<(&'static Field, bool)>, String> {
    let (mut order, mut descending) = (Vec::new(), false);
    for letter in text.chars() {
        if !",+-".contains(letter) {
            let field = fields::by_letter(letter, steps);
            order.push((
                field.ok_or_else(|| format!("there is no field {letter}"))?,
                descending,
            ));
        }
        descending = letter == '-';
    }
    Ok(order)
}

pub(crate) async fn run(args: Vec<OsString>) -> Result<u8, Error> {
    let given = COMMAND.parse(args)?;
    let interval = given
        .last("iterate")
        .map(|it| it.number::<std::num::NonZeroU32>())
        .transpose()?;
    let convert = !given.has("noconvert");
    let mut query = Query::new(
        given,
        COMMAND.read_variables("SQUEUE_", |name| std::env::var_os(name))?,
    )?;
    let site = Site::connect()?;
    query.filter.resolve(&site).await?;
    loop {
        let listing = query.fetch(&site).await?;
        let mut viewer = Viewer::local(&listing, convert);
        if query.syntax.is_some() || query.format.fields().any(|field| field.title == "CLUSTER") {
            viewer.cluster_name = site.partitions().await?.cluster_name().to_owned();
        }
        let table = match query.syntax {
            Some(syntax) if interval.is_none() => {
                let mut pieces = query.document(syntax, &listing, &viewer);
                return pieces
                    .try_for_each(|piece| output::print(&piece))
                    .map(|()| 0);
            }
            Some(syntax) => query.document(syntax, &listing, &viewer).collect(),
            None => query.table(&listing, &viewer),
        };
        let Some(seconds) = interval else {
            return output::print(&table).map(|()| 0);
        };
        // Unlike `output::print`, this notices a closed pipe, which must end the loop.
        if std::io::Write::write_all(&mut std::io::stdout(), (table + "\n").as_bytes()).is_err() {
            return Ok(0);
        }
        tokio::time::sleep(Duration::from_secs(seconds.get().into())).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::record::examples;

    fn query(words: &[&str], format_variable: Option<&str>) -> Result<Query, Error> {
        let variable = |name: &str| {
            format_variable
                .filter(|_| name == "SQUEUE_FORMAT")
                .map(OsString::from)
        };
        Query::new(
            COMMAND.read(words.iter().map(OsString::from).collect(), "")?,
            COMMAND.read_variables("SQUEUE_", variable)?,
        )
    }

    fn lines(words: &[&str]) -> Vec<String> {
        let table = query(words, None)
            .unwrap()
            .table(&examples::listing(), &examples::viewer());
        table.lines().map(str::to_owned).collect()
    }

    #[test]
    fn the_default_table_has_unfinished_jobs() {
        let wanted = [
            "             JOBID PARTITION     NAME     USER ST       TIME  NODES NODELIST(REASON)",
            "   10002_[0-2,7%2]       gpu sweep\\nx      bob PD       0:00      1 (JobArrayTaskLimit)",
            "             10001       gpu pretrain    login  R    1:30:00      2 n2,n1",
        ];
        assert_eq!(lines(&[]), wanted);
    }

    #[test]
    fn fields_filters_and_order() {
        assert_eq!(
            lines(&["-h", "-t", "all", "-S", "-i", "-o", "%i %t"]),
            ["10002_[0-2,7%2] PD", "10001 R", "10000 CA"]
        );
        assert_eq!(
            lines(&[
                "-hw",
                "n[1,5]",
                "-o",
                "%A %F %K %a %q %B %C %m %b %l %L %S %e %Z %k"
            ]),
            [
                "10001 10001 N/A lab normal n2 8 4G gres/gpu:2 2:00:00 30:00 2031-05-17T10:30:00 2031-05-17T12:30:00 /home/ann (null)"
            ]
        );
        assert_eq!(
            lines(&["-tR", "-O", "JobID:.6|,StdOut:"]),
            [" JOBID|STDOUT", " 10001|/home/ann/slurm-10001.out"]
        );
        assert_eq!(
            lines(&["-hs", "-o", "%i %j %N"]),
            ["10001.batch batch n2", "10001.1 python n1"]
        );
        assert_eq!(lines(&["-h", "--start", "-o", "%K %S"]), ["0-2,7%2 N/A"]);
        assert!(lines(&["-h", "-p", "cpu"]).is_empty() && lines(&["-h", "-A", "other"]).is_empty());
    }

    #[test]
    fn only_what_is_shown_is_requested() {
        let asks = |words, variable| {
            let request = query(words, variable).unwrap().request;
            (
                request.include_details,
                request.include_estimates,
                request.fold_arrays,
            )
        };
        assert_eq!(asks(&[], None), (false, false, true));
        assert_eq!(asks(&["-r"], Some("%k")), (true, false, false));
        assert_eq!(asks(&["--start"], Some("%k")), (false, true, true));
    }

    #[test]
    fn what_is_unknown_is_refused_by_name() {
        for (words, wanted) in [
            (&["-o", "%i %!"][..], "no field %!"),
            (&["-O", "JobID,Colour"], "no field Colour"),
            (&["-S", "?"], "no field ?"),
            (&["-t", "busy"], "Invalid job state specified: busy"),
            (&["-j", "abc"], "Invalid job id"),
            (&["10001"], "--jobs"),
            (&["--json=v0.0.39"], "v0.0.42"),
        ] {
            let error = query(words, None).unwrap_err();
            assert!(error.message.contains(wanted), "{error:?}");
        }
    }

    #[test]
    fn all_letters_and_unset_fields_have_values() {
        let all = lines(&["-tR", "-o", "%all"]);
        assert!(all[0].starts_with("ACCOUNT|TRES_PER_NODE|MIN_CPUS|"));
        assert!(all.iter().all(|line| line.split('|').count() == 51));
        assert_eq!(
            lines(&[
                "-htR",
                "-O",
                "tres-per-job:|,mem-per-tres:|,DerivedEC:|,SCT:"
            ]),
            ["gres/gpu:4|N/A|3:0|*:*:*"]
        );
    }

    #[test]
    fn json_has_only_the_selected_jobs() {
        let query = query(&["--json=v0.0.42", "-tPD"], None).unwrap();
        let text: String = query
            .document(
                query.syntax.unwrap(),
                &examples::listing(),
                &examples::viewer(),
            )
            .collect();
        assert!(query.request.include_details && text.contains("10002") && !text.contains("10001"));
    }
}
