//! Which of the caller's environment variables a job or a step gets. Pure. Values are bytes, and
//! are never changed.

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;

use trainyard_shared::job::inherited::is_inherited;

/// What a step gets whatever `--export` says.
const ALWAYS_EXPORTED: [&str; 2] = ["SLURM_", "TRAINYARD_"];

/// The value of `--export`. The default is `ALL`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Export {
    base: Base,
    /// `NAME=VALUE`, or `NAME` for the caller's value.
    items: Vec<Vec<u8>>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Base {
    /// The caller's environment.
    #[default]
    All,
    /// The environment of a login.
    Login,
    Empty,
}

fn name_of(variable: &[u8]) -> &[u8] {
    variable
        .split(|byte| *byte == b'=')
        .next()
        .unwrap_or_default()
}

fn has_prefix(name: &OsStr, prefixes: &[&str]) -> bool {
    prefixes
        .iter()
        .any(|prefix| name.as_bytes().starts_with(prefix.as_bytes()))
}

impl Export {
    /// Commas separate the items, except in a value that is quoted as a whole, as in `A='1,2'`.
    pub(crate) fn parse(value: &OsStr) -> Export {
        let mut export = Export {
            base: Base::Login,
            items: Vec::new(),
        };
        let mut rest = value.as_bytes();
        while !rest.is_empty() {
            let item;
            (item, rest) = first_item(rest);
            match item.to_ascii_uppercase().as_slice() {
                b"ALL" => export.base = Base::All,
                b"NIL" => export.base = Base::Empty,
                b"NONE" | b"" => {}
                _ => export.items.push(item),
            }
        }
        export
    }

    /// Whether the variables are added to the environment of a login.
    pub(crate) fn needs_login(&self) -> bool {
        self.base == Base::Login
    }

    /// `SLURM_EXPORT_ENV`, by which steps inherit the choice. It has no values, because other users
    /// can read it.
    pub(crate) fn inherited(&self) -> Option<String> {
        let names = self
            .items
            .iter()
            .map(|item| String::from_utf8_lossy(name_of(item)));
        match self.base {
            Base::All => None,
            Base::Login if self.items.is_empty() => Some("NONE".to_owned()),
            Base::Empty if self.items.is_empty() => Some("NIL".to_owned()),
            _ => Some(names.collect::<Vec<_>>().join(",")),
        }
    }

    /// The chosen variables as `NAME=VALUE`.
    pub(crate) fn apply(
        &self,
        caller: impl IntoIterator<Item = (OsString, OsString)>,
    ) -> Vec<Vec<u8>> {
        let mut chosen: Vec<Vec<u8>> = Vec::new();
        for (name, value) in caller {
            let is_named = self.items.iter().any(|item| item == name.as_bytes());
            if self.base == Base::All || is_named || has_prefix(&name, &ALWAYS_EXPORTED) {
                chosen.push([name.as_bytes(), b"=", value.as_bytes()].concat());
            }
        }
        for item in self.items.iter().filter(|item| item.contains(&b'=')) {
            chosen.retain(|variable| name_of(variable) != name_of(item));
            chosen.push(item.clone());
        }
        chosen
    }
}

/// The first item without its quotes, and what follows its comma.
fn first_item(list: &[u8]) -> (Vec<u8>, &[u8]) {
    let end = list
        .iter()
        .position(|byte| *byte == b',')
        .unwrap_or(list.len());
    let name = name_of(&list[..end]);
    if let [b'=', quote @ (b'\'' | b'"'), tail @ ..] = &list[name.len()..]
        && let Some(length) = tail.iter().position(|byte| byte == quote)
        && let [] | [b',', ..] = tail[length + 1..]
    {
        return (
            [name, b"=", &tail[..length]].concat(),
            tail.get(length + 2..).unwrap_or_default(),
        );
    }
    (
        list[..end].to_vec(),
        list.get(end + 1..).unwrap_or_default(),
    )
}

/// The environment of a new job. An inherited `SLURM_NTASKS` or `SLURM_CPU_BIND` would change what
/// its `srun` does.
pub(crate) fn for_job(
    export: &Export,
    caller: impl IntoIterator<Item = (OsString, OsString)>,
) -> Vec<Vec<u8>> {
    let is_named = |name: &OsStr| export.items.iter().any(|item| item == name.as_bytes());
    export.apply(
        caller
            .into_iter()
            .filter(|(name, _)| is_named(name) || is_inherited(&name.to_string_lossy())),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn caller() -> [(OsString, OsString); 6] {
        let names = [
            "A",
            "B",
            "SLURM_NTASKS",
            "SLURMD_NODENAME",
            "PMIX_RANK",
            "TRAINYARD_JOB",
        ];
        names.map(|name| (name.into(), "x".into()))
    }

    fn shown(variables: &[Vec<u8>]) -> String {
        String::from_utf8(variables.join(&b' ')).unwrap()
    }

    #[test]
    fn export_chooses_the_variables_of_a_job() {
        for (value, wanted, login, inherited) in [
            ("ALL", "A=x B=x", false, None),
            (
                "all,A=1=2,SLURM_HINT=y,C=",
                "B=x A=1=2 SLURM_HINT=y C=",
                false,
                None,
            ),
            (
                "A='1,2',ALL,C=\"\",D='a'b",
                "B=x A=1,2 C= D='a'b",
                false,
                None,
            ),
            (
                "C=secret,B,MISSING",
                "B=x C=secret",
                true,
                Some("C,B,MISSING"),
            ),
            ("NONE", "", true, Some("NONE")),
            ("NIL", "", false, Some("NIL")),
        ] {
            let export = Export::parse(OsStr::new(value));
            assert_eq!(shown(&for_job(&export, caller())), wanted, "{value}");
            assert_eq!(
                (export.needs_login(), export.inherited().as_deref()),
                (login, inherited),
                "{value}"
            );
        }
    }

    #[test]
    fn similar_names_and_named_variables_are_kept() {
        let caller = ["PMIN", "PMI_RANK", "PMIX_MCA_gds"].map(|name| (name.into(), "x".into()));
        let export = Export::parse(OsStr::new("ALL,PMIX_MCA_gds"));
        assert_eq!(shown(&for_job(&export, caller)), "PMIN=x PMIX_MCA_gds=x");
    }

    #[test]
    fn a_step_keeps_what_describes_its_job() {
        let export = Export::parse(OsStr::new("NONE"));
        assert_eq!(
            shown(&export.apply(caller())),
            "SLURM_NTASKS=x TRAINYARD_JOB=x"
        );
    }

    #[test]
    fn values_stay_as_they_are() {
        let odd = [(
            "BASH_FUNC_f%%".into(),
            OsStr::from_bytes(b"() { $A\n\xff, }").to_owned(),
        )];
        assert_eq!(
            for_job(&Export::default(), odd),
            [b"BASH_FUNC_f%%=() { $A\n\xff, }"]
        );
    }
}
