//! Finds the pairs of a name and a number in one line, by their syntax alone. Pure.

use super::names::{COUNTERS, Class, classify, is_among, is_gradient_norm};
use crate::text::escape::without_terminal_codes;

/// Longest text that is taken for a name.
const WORD_MAX: usize = 512;
/// Most objects around a field in a file of metrics.
const DEPTH_MAX: usize = 8;
/// Calls that wrap a number when Python prints it.
const WRAPPERS: &str =
    "tensor Tensor tf.Tensor array Array np.float16 np.float32 np.float64 np.int32 np.int64";
/// Units after a number that make it a time, a size or a rate.
const UNITS: &str = "s ms us ns sec secs second seconds min mins minutes h hours days b kb mb gb tb kib mib gib bytes k m";
/// Names of fields whose value says which data a line is about.
const SPLIT_FIELDS: &str = "split mode phase stage set subset dataset data type prefix tag";
/// Words that are part of the name after them, as in `train loss: 0.3`.
const QUALIFIERS: &str = "train training lm avg average mean learning grad top-1 top-5";
/// Words that make a label mean something other than the job's own result, as in
/// `Target accuracy: 0.9`. The name starts with them.
const OTHER_SUBJECTS: &str = "target goal expected desired required threshold baseline chance reference previous prev std delta \
                              change improvement";
/// Words after which a pair is no result and gets no name, as in `stop when loss=0.01`.
const CONDITIONS: &str = "when if until unless";

/// How a pair is written.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Form {
    /// `loss=0.3`, or a field of a JSON object.
    Explicit,
    /// A field of a Python dictionary.
    Dictionary,
    /// `loss: 0.3` or `loss = 0.3`, which also occur in prose and in configuration files.
    Loose,
    /// `loss 0.3` or `loss:0.3`, which also occur in sentences and in source locations.
    Bare,
}

/// A name and its number.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct Pair {
    pub(super) name: String,
    pub(super) value: f64,
    pub(super) form: Form,
    /// The number was not printed as an integer.
    pub(super) has_fraction: bool,
    pub(super) is_percentage: bool,
    /// `val`, `test` or `eval`, if an earlier word of the line says that the number is about that
    /// data.
    pub(super) split: Option<&'static str>,
    /// The second number of `loss 0.3 (0.4)`, which is the mean of the pass so far.
    pub(super) mean: Option<f64>,
}

impl Pair {
    /// A pair that says nothing about its data.
    pub(super) fn new(name: String, value: f64, form: Form, has_fraction: bool) -> Self {
        Self {
            name,
            value,
            form,
            has_fraction,
            is_percentage: false,
            split: None,
            mean: None,
        }
    }
}

/// The line in printable ASCII, so that every byte offset is a character boundary.
pub(super) fn plain(line: &str) -> String {
    let replace = |c: char| match c {
        ' '..='~' => c,
        '\u{2212}' => '-',
        c if c.is_alphanumeric() => '?',
        _ => ' ',
    };
    without_terminal_codes(line).chars().map(replace).collect()
}

/// The pairs of a line that [`plain`] has returned. Arguments of calls such as `Namespace(lr=0.1)`
/// are left out. So are nested objects, unless `is_file`: in a file of metrics, their fields are
/// named `OBJECT/FIELD`.
pub(super) fn pairs(line: &str, is_file: bool) -> Vec<Pair> {
    let mut scanner = Scanner {
        is_file,
        ..Scanner::default()
    };
    let mut rest = line;
    while let Some(first) = rest.bytes().next() {
        let before = &line[..line.len() - rest.len()];
        rest = if let Some(after) = scanner.field(rest) {
            after
        } else if is_name_byte(first) {
            scanner.word(before, rest)
        } else {
            scanner.punctuation(before, first);
            &rest[1..]
        };
    }
    for pair in &mut scanner.found {
        pair.split = pair.split.or(scanner.line_split);
    }
    scanner.found
}

/// The data that a word stands for. Training data is `Some(None)`, because its metrics have no
/// prefix.
pub(super) fn split_of(word: &str) -> Option<Option<&'static str>> {
    match word.to_ascii_lowercase().as_str() {
        "val" | "valid" | "validation" | "validating" => Some(Some("val")),
        "test" | "testing" => Some(Some("test")),
        "eval" | "evaluation" | "evaluating" => Some(Some("eval")),
        "train" | "training" => Some(None),
        _ => None,
    }
}

fn first_word(text: &str) -> (&str, &str) {
    text.split_at(text.bytes().take_while(|it| is_name_byte(*it)).count())
}

/// Reads `(val)` or `[train]` after a number, and returns the rest of the line too.
fn trailing_split(text: &str) -> Option<(Option<&'static str>, &str)> {
    let text = text.trim_start_matches('%').trim_start();
    let (word, after) = first_word(text.strip_prefix(['(', '['])?);
    let rest = after.strip_prefix([')', ']'])?;
    // In `loss=1 [val] loss=2` the word belongs to what follows.
    let leads = after.starts_with(']') && !rest.trim().is_empty();
    Some((split_of(word).filter(|_| !leads)?, rest))
}

/// Whether the text after an integer is a sentence, as in `loss: 1 for each class`, rather than
/// another pair.
fn continues_as_prose(text: &str) -> bool {
    let has_more_pairs = text.contains([':', '=']);
    text.starts_with(' ') && starts_like_name(text.trim_start()) && !has_more_pairs
}

#[derive(Default)]
struct Scanner<'a> {
    found: Vec<Pair>,
    /// Open braces.
    braces: usize,
    is_file: bool,
    /// The names of the nested objects that are open, each with its slash.
    objects: Vec<String>,
    /// Open parentheses, counted from that of a call.
    call: usize,
    split: Option<&'static str>,
    /// From a field such as `split=val`, which applies to the whole line.
    line_split: Option<&'static str>,
    /// The words since the last punctuation or number.
    words: Vec<&'a str>,
    /// Whether those words follow a `|`.
    in_cell: bool,
}

impl<'a> Scanner<'a> {
    fn punctuation(&mut self, before: &str, byte: u8) {
        match byte {
            b' ' => return,
            b'{' => self.braces += 1,
            b'}' => {
                self.braces = self.braces.saturating_sub(1);
                self.objects.truncate(self.braces.saturating_sub(1));
            }
            b'(' if self.call > 0 || is_callee(before) => self.call += 1,
            b')' => self.call = self.call.saturating_sub(1),
            _ => {}
        }
        self.words.clear();
        self.in_cell = byte == b'|';
    }

    /// Reads `"name": 1` or `'name': 1`, and returns the rest of the line.
    fn field(&mut self, text: &'a str) -> Option<&'a str> {
        let quote = text.chars().next().filter(|c| matches!(c, '"' | '\''))?;
        let length = text[1..].bytes().take(WORD_MAX + 1);
        let is_part = |byte: &u8| {
            is_name_byte(*byte) || *byte == b' ' || self.braces > 0 && !b"\"'".contains(byte)
        };
        let length = length.take_while(is_part);
        let (name, after) = text[1..].split_at(length.count());
        let after = after.strip_prefix(quote)?.trim_start().strip_prefix(':')?;
        let form = match (self.braces, quote) {
            (0, _) => Form::Loose,
            (1, '"') => Form::Explicit,
            (1, _) => Form::Dictionary,
            (depth, _) if depth == self.objects.len() + 1 => Form::Explicit,
            _ => return Some(after),
        };
        let after = after.trim_start();
        if self.is_file && self.braces > 0 && after.starts_with('{') {
            let has_room = self.objects.len() < DEPTH_MAX;
            self.objects.extend(has_room.then(|| format!("{name}/")));
            return Some(after);
        }
        let unquoted = after.strip_prefix(quote);
        self.note_field(name, unquoted.unwrap_or(after));
        let is_whole = |it: &Number<'_>| unquoted.is_none() || it.rest.starts_with(quote);
        let Some(number) = number(unquoted.unwrap_or(after), false).filter(is_whole) else {
            return Some(after);
        };
        let name = self.objects.concat() + name;
        self.add(name.replace([' ', ':'], "_"), &number, form, None);
        Some(number.rest)
    }

    /// Reads a word with its number, if it has one, and returns the rest of the line.
    fn word(&mut self, before: &str, text: &'a str) -> &'a str {
        let (word, after) = text.split_at(text.bytes().take_while(|it| is_name_byte(*it)).count());
        let is_separate = before
            .bytes()
            .last()
            .is_none_or(|it| b" ,;|:([{]".contains(&it));
        if !is_separate || !starts_like_name(word) {
            self.words.clear();
            self.in_cell = false;
            return after;
        }
        let lower = word.to_ascii_lowercase();
        let is_counter = COUNTERS.contains(&lower.as_str());
        let (form, value) = separator(after);
        let value = value
            .strip_prefix('[')
            .filter(|_| is_counter)
            .unwrap_or(value);
        let number = number(value, is_counter).filter(|number| {
            let next = number.rest.trim_start();
            let is_bar = form != Form::Explicit && number.rest.starts_with("%|");
            let is_formula = after.starts_with(" =") && next.starts_with(['*', '+', '/'])
                || !is_counter && ["* ", "+ ", "x "].iter().any(|it| next.starts_with(it));
            let is_count = form == Form::Loose && !is_counter && !number.has_fraction;
            if is_count && continues_as_prose(number.rest) {
                return false;
            }
            let is_prose = form == Form::Bare
                && !is_counter
                && !(number.has_fraction && self.may_be_bare(word));
            !is_bar && !is_formula && !is_prose
        });
        let Some(number) = number else {
            if form != Form::Bare {
                self.note_field(&lower, value.trim_start_matches(['"', '\'']));
            }
            self.note_word(word, before);
            return after;
        };
        let name = self.name(word, form, number.rest);
        let (split, rest) = trailing_split(number.rest).unwrap_or((self.split, number.rest));
        self.add(name, &number, form, split);
        self.words.clear();
        self.in_cell = false;
        rest
    }

    /// Whether the word can be a name without `=` or `:`. Sentences have no identifiers such as
    /// `grad_norm`, and no cells.
    fn may_be_bare(&self, word: &str) -> bool {
        word.contains('_') && !word.contains(['/', '.'])
            || self.in_cell && self.words.is_empty()
            || word == "norm" && self.words.last() == Some(&"grad")
            || matches!(classify(word, true), Class::Result | Class::LearningRate)
            || is_gradient_norm(word)
    }

    fn note_field(&mut self, name: &str, value: &str) {
        if is_among(name, SPLIT_FIELDS) {
            self.line_split = split_of(first_word(value).0).unwrap_or(self.line_split);
        }
    }

    fn note_word(&mut self, word: &'a str, before: &str) {
        // After a colon it is the name of a logger, as in `INFO:test:`.
        if !before.ends_with(':') {
            self.split = split_of(word).unwrap_or(self.split);
        }
        self.words.push(word);
    }

    /// The word with the words before it that are part of its name.
    fn name(&self, word: &str, form: Form, rest: &str) -> String {
        let is_cell = self.in_cell && self.words.len() < 4 && rest.trim_start().starts_with('|');
        let qualifies = |word: &&&str| {
            let word = word.to_ascii_lowercase();
            word == "best" || form != Form::Explicit && is_among(&word, QUALIFIERS)
        };
        let changes_subject = |(at, word): (usize, &&str)| {
            let word = word.to_ascii_lowercase();
            let is_label = self
                .words
                .get(at + 1)
                .is_some_and(|next| is_among(next, "to for of in spent"));
            is_among(&word, OTHER_SUBJECTS) || word == "time" && is_label
        };
        let subject = self
            .words
            .iter()
            .enumerate()
            .position(changes_subject)
            .filter(|_| form != Form::Explicit);
        if self.words.iter().any(|word| is_among(word, CONDITIONS)) {
            return String::new();
        }
        let count = match form {
            Form::Loose if is_cell => self.words.len(),
            _ if COUNTERS.iter().any(|it| it.eq_ignore_ascii_case(word)) => 0,
            _ => subject.map_or_else(
                || self.words.iter().rev().take_while(qualifies).count(),
                |at| self.words.len() - at,
            ),
        };
        let is_capitalized = !word.bytes().skip(1).any(|it| it.is_ascii_uppercase());
        let mut name = String::new();
        for qualifier in &self.words[self.words.len() - count..] {
            name.push_str(&qualifier.to_ascii_lowercase());
            name.push('_');
        }
        if form != Form::Explicit && is_capitalized {
            name + &word.to_ascii_lowercase()
        } else {
            name + word
        }
    }

    fn add(&mut self, name: String, number: &Number<'_>, form: Form, split: Option<&'static str>) {
        let is_name = starts_like_name(&name) || self.is_file && !name.is_empty();
        if self.call == 0 && name.len() <= WORD_MAX && is_name {
            self.found.push(Pair {
                is_percentage: number.rest.starts_with('%'),
                split,
                mean: mean(number.rest),
                ..Pair::new(name, number.value, form, number.has_fraction)
            });
        }
        // The parenthesis of a wrapper is still open.
        self.call += usize::from(number.is_wrapped);
    }
}

/// Whether the text ends with the name of a class or function, unlike `Epoch 1(` or `step 100 (`.
fn is_callee(before: &str) -> bool {
    let name = before.bytes().rev().take_while(|it| is_name_byte(*it));
    name.last().is_some_and(|it| it.is_ascii_alphabetic())
}

/// Reads `(0.4)` or `( 84.4%)` after a number.
fn mean(text: &str) -> Option<f64> {
    let text = text
        .trim_start_matches('%')
        .trim_start()
        .strip_prefix('(')?;
    let mean = number(text.trim_start(), false)?;
    let is_closed = mean.rest.trim_start_matches('%').starts_with(')');
    (is_closed && mean.has_fraction).then_some(mean.value)
}

pub(super) fn is_name_byte(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || matches!(byte, b'_' | b'-' | b'.' | b'/' | b'@')
}

pub(super) fn starts_like_name(word: &str) -> bool {
    word.starts_with(|c: char| c.is_ascii_alphabetic() || c == '_')
}

/// How the text after a name leads to the value, and the text from the value on.
fn separator(after: &str) -> (Form, &str) {
    let trimmed = after.trim_start();
    match trimmed.strip_prefix(['=', ':']) {
        Some(value) if after.starts_with('=') && !value.starts_with(' ') => (Form::Explicit, value),
        Some(value) if after.starts_with(':') && !value.starts_with(' ') => (Form::Bare, value),
        Some(value) => (Form::Loose, value.trim_start()),
        None => (Form::Bare, trimmed),
    }
}

struct Number<'a> {
    value: f64,
    has_fraction: bool,
    is_wrapped: bool,
    rest: &'a str,
}

/// The number at the start of the text, unless it is part of something else: a time, a version, a
/// fraction, a list or a quantity with a unit. A counter may have a total, as in `3/10`.
fn number(text: &str, is_counter: bool) -> Option<Number<'_>> {
    let (callee, after) = text.split_at(text.bytes().take_while(|it| is_name_byte(*it)).count());
    let wrapped = after
        .strip_prefix('(')
        .filter(|_| is_among(callee, WRAPPERS));
    let listed = wrapped.and_then(|inner| inner.strip_prefix('['));
    let text = listed.or(wrapped).unwrap_or(text);
    let is_part = |byte: &u8| byte.is_ascii_alphanumeric() || b"+-.".contains(byte);
    let (digits, rest) = text.split_at(text.bytes().take_while(is_part).count());
    // The full stop of a sentence.
    let value: f64 = digits.strip_suffix('.').unwrap_or(digits).parse().ok()?;
    let ends = match rest.as_bytes() {
        _ if listed.is_some() => rest.starts_with(']'),
        [b',', next, ..] if next.is_ascii_digit() => false,
        [b'/' | b':', ..] => is_counter,
        [b' ', ..] => is_counter || !starts_with_unit(&rest[1..]),
        [next, ..] => b",;|)]}([%'\"".contains(next),
        [] => true,
    };
    ends.then(|| Number {
        value,
        has_fraction: !digits.bytes().all(|it| it.is_ascii_digit() || it == b'-'),
        is_wrapped: wrapped.is_some(),
        rest,
    })
}

fn starts_with_unit(text: &str) -> bool {
    let (word, after) = text.split_at(text.bytes().take_while(|it| is_name_byte(*it)).count());
    let word = word.trim_end_matches('.').to_ascii_lowercase();
    let is_rate = ["/s", "/sec", "/it", "/step"]
        .iter()
        .any(|it| word.ends_with(it));
    let is_name = after.starts_with(['=', ':']);
    starts_like_name(&word) && (is_rate || is_among(&word, UNITS)) && !is_name
}
