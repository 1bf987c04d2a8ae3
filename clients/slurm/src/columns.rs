//! Row formats of `squeue` and `sinfo`: `%.8j` for `--format`, and `name:.8` for `--Format`.
//!
//! Every value is escaped, so that text from users can neither control the terminal nor add a row.

use trainyard_shared::text::escape;

/// Width of a `--Format` field that names none.
const DEFAULT_WIDTH: usize = 20;
const MAX_WIDTH: usize = 10_000;

/// A parsed format whose fields have the type `F`.
#[derive(Debug, Clone)]
pub(crate) struct Format<F> {
    prefix: String,
    columns: Vec<Column<F>>,
}

#[derive(Debug, Clone)]
struct Column<F> {
    field: F,
    width: Width,
    suffix: String,
}

/// The width and alignment of a column.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Width {
    /// With 0, values are neither padded nor cut.
    pub(crate) characters: usize,
    pub(crate) right_aligned: bool,
}

impl Width {
    pub(crate) fn new(characters: usize, right_aligned: bool) -> Width {
        Width {
            characters,
            right_aligned,
        }
    }

    /// Reads `[.][DIGITS]`, and returns the rest of the text.
    pub(crate) fn read(text: &str) -> Result<(Width, &str), String> {
        let digits = text.strip_prefix('.').unwrap_or(text);
        let rest = digits.trim_start_matches(|c: char| c.is_ascii_digit());
        let characters = match &digits[..digits.len() - rest.len()] {
            "" => Some(0),
            number => number.parse().ok().filter(|width| *width <= MAX_WIDTH),
        };
        let characters =
            characters.ok_or_else(|| format!("a column has at most {MAX_WIDTH} characters"))?;
        Ok((Width::new(characters, text.starts_with('.')), rest))
    }

    /// Appends the escaped value. If it is cut, `mark` replaces its last character.
    pub(crate) fn write(self, line: &mut String, value: &str, mark: Option<char>) {
        let value = escape::line(value);
        let length = value.chars().count();
        if self.characters > 0 && length > self.characters {
            line.extend(
                value
                    .chars()
                    .take(self.characters - usize::from(mark.is_some())),
            );
            line.extend(mark);
            return;
        }
        let padding = self.characters.saturating_sub(length);
        let (before, after) = if self.right_aligned {
            (padding, 0)
        } else {
            (0, padding)
        };
        line.extend(std::iter::repeat_n(' ', before));
        line.push_str(&value);
        line.extend(std::iter::repeat_n(' ', after));
    }
}

impl<F> Format<F> {
    /// Reads fields of the form `%[[.]WIDTH]LETTER`. Other characters are copied. `%all` means
    /// every letter.
    pub(crate) fn letters(text: &str, find: impl Fn(char) -> Option<F>) -> Result<Self, String> {
        if text.eq_ignore_ascii_case("%all") {
            let letters = ('a'..='z')
                .chain('A'..='Z')
                .filter(|letter| find(*letter).is_some());
            let fields: Vec<_> = letters.map(|letter| format!("%{letter}")).collect();
            return Self::letters(&fields.join("|"), find);
        }
        let mut format = Format {
            prefix: String::new(),
            columns: Vec::new(),
        };
        let mut rest = text;
        while let Some((literal, field)) = rest.split_once('%') {
            format.push_literal(literal);
            let (width, after) = Width::read(field)?;
            let mut characters = after.chars();
            match characters.next() {
                None => return Err("the last % has no field letter".to_owned()),
                Some('%') => format.push_literal("%"),
                Some(letter) => format.columns.push(Column {
                    field: find(letter).ok_or_else(|| format!("there is no field %{letter}"))?,
                    width,
                    suffix: String::new(),
                }),
            }
            rest = characters.as_str();
        }
        format.push_literal(rest);
        Ok(format)
    }

    /// Reads a comma-separated list of `NAME[:[.][WIDTH][SUFFIX]]`. `find` gets the name in lower
    /// case.
    pub(crate) fn names(text: &str, find: impl Fn(&str) -> Option<F>) -> Result<Self, String> {
        let column = |item: &str| {
            let (name, (width, suffix)) = match item.split_once(':') {
                Some((name, layout)) => (name, Width::read(layout)?),
                None => (item, (Width::new(DEFAULT_WIDTH, false), "")),
            };
            let field = find(&name.trim().to_ascii_lowercase());
            let field = field.ok_or_else(|| format!("there is no field {name}"))?;
            Ok(Column {
                field,
                width,
                suffix: suffix.to_owned(),
            })
        };
        let columns = text.split(',').filter(|item| !item.is_empty()).map(column);
        Ok(Format {
            prefix: String::new(),
            columns: columns.collect::<Result<_, String>>()?,
        })
    }

    fn push_literal(&mut self, text: &str) {
        let last = self.columns.last_mut();
        last.map_or(&mut self.prefix, |column| &mut column.suffix)
            .push_str(text);
    }

    pub(crate) fn fields(&self) -> impl Iterator<Item = &F> {
        self.columns.iter().map(|column| &column.field)
    }

    /// Appends one line.
    pub(crate) fn write_row<S: AsRef<str>>(
        &self,
        text: &mut String,
        mut value: impl FnMut(&F) -> S,
    ) {
        text.push_str(&self.prefix);
        for column in &self.columns {
            column
                .width
                .write(text, value(&column.field).as_ref(), None);
            text.push_str(&column.suffix);
        }
        text.push('\n');
    }
}

/// An amount of memory. With `convert`, in the largest unit of which it is a whole number.
pub(crate) fn memory(mib: u64, convert: bool) -> String {
    match mib {
        0 => "0".to_owned(),
        _ if convert && mib.is_multiple_of(1 << 20) => format!("{}T", mib >> 20),
        _ if convert && mib.is_multiple_of(1 << 10) => format!("{}G", mib >> 10),
        _ => format!("{mib}M"),
    }
}

/// An amount in the unit of `--units`, which is one of [`UNITS`].
pub(crate) fn in_unit(bytes: u64, unit: char) -> String {
    let size = 1024_u64 << (10 * UNITS.find(unit).unwrap_or(0));
    if unit == 'K' || bytes.is_multiple_of(size) {
        return format!("{}{unit}", bytes / size);
    }
    format!("{:.2}{unit}", bytes as f64 / size as f64)
}

pub(crate) const UNITS: &str = "KMGTP";

#[cfg(test)]
mod tests {
    use super::*;

    fn row(format: Result<Format<()>, String>, value: &str) -> String {
        let mut text = String::new();
        format.unwrap().write_row(&mut text, |()| value);
        text
    }

    fn letters(text: &str) -> Result<Format<()>, String> {
        Format::letters(text, |letter| (letter == 'j').then_some(()))
    }

    #[test]
    fn letters_pad_cut_and_copy() {
        assert_eq!(
            row(letters("\"%j\",%6j|%.6j|%2j|%.2j 5%%"), "größe"),
            "\"größe\",größe | größe|gr|gr 5%\n"
        );
        assert_eq!(row(letters("%j"), "a\nb\x1b[2J"), "a\\nb\\u{1b}[2J\n");
        for (text, error) in [
            ("%.3ü", "no field %ü"),
            ("%j%", "no field letter"),
            ("%99999999999999999999j", "at most"),
        ] {
            assert!(letters(text).unwrap_err().contains(error), "{text}");
        }
    }

    #[test]
    fn names_take_a_width_and_a_suffix() {
        let names = |text| Format::names(text, |name| (name == "name").then_some(()));
        assert_eq!(
            row(names("Name:.4|,name:|,NAME:3,name"), "ab"),
            format!("  ab|ab|ab {:20}\n", "ab")
        );
        assert_eq!(names("name,Nope:3").unwrap_err(), "there is no field Nope");
    }

    #[test]
    fn memory_uses_whole_units() {
        let shown = [0, 500, 1536, 4096, 1 << 20].map(|mib| memory(mib, true));
        assert_eq!(shown, ["0", "500M", "1536M", "4G", "1T"]);
        assert_eq!(memory(4096, false), "4096M");
    }
}
