//! Parses the text of a filter, token by token. Every loop must consume input, whatever the text
//! is.

use trainyard_shared::job::displayed_state::DisplayedState;

use super::{Field, FilterError, Kind, Operator, Term, Value};

/// A place in the text.
pub(super) struct Reader<'a> {
    text: &'a str,
    pub(super) offset: usize,
}

impl<'a> Reader<'a> {
    pub(super) fn new(text: &'a str) -> Self {
        Self { text, offset: 0 }
    }

    pub(super) fn rest(&self) -> &'a str {
        self.text.get(self.offset..).unwrap_or("")
    }

    pub(super) fn space(&mut self) {
        let rest = self.rest();
        self.offset += rest.len() - rest.trim_start().len();
    }

    /// Everything up to a space, a quote or an operator.
    pub(super) fn word(&mut self) -> &'a str {
        let rest = self.rest();
        let end = rest
            .find(|c: char| c.is_whitespace() || "\"=!<>:~()".contains(c))
            .unwrap_or(rest.len());
        self.offset += end;
        &rest[..end]
    }

    pub(super) fn error(&self, message: String) -> FilterError {
        at(self.text, self.offset, message)
    }

    pub(super) fn term(&mut self, kind: Kind) -> Result<Term, FilterError> {
        let start = self.offset;
        let word = self.word();
        let known = || {
            let names: Vec<&str> = kind.fields().iter().map(|(name, _)| *name).collect();
            names.join(", ")
        };
        let field = kind
            .fields()
            .iter()
            .find(|(name, _)| *name == word)
            .map(|(_, field)| *field)
            .ok_or_else(|| {
                let message = if word.is_empty() {
                    format!("expected a field: one of {}", known())
                } else {
                    format!("{} is not a field; use one of {}", shorten(word), known())
                };
                at(self.text, start, message)
            })?;
        self.space();
        let (operator, operator_at) = (self.operator(word)?, self.offset);
        self.space();
        let value_at = self.offset;
        let text = self.value(word)?;
        let error = |message| at(self.text, value_at, message);
        let is_job_state = (kind, field) == (Kind::Job, Field::State);
        let text = match text.to_ascii_lowercase().as_str() {
            "cancelling" if is_job_state => "terminating".to_owned(),
            "waiting" if is_job_state => "queued".to_owned(),
            _ => text,
        };
        let lower = text.to_ascii_lowercase();
        let field = match DisplayedState::parse(&lower) {
            DisplayedState::Cancelled if is_job_state => Field::Cancelled,
            DisplayedState::Stalled if is_job_state => Field::Stalled,
            DisplayedState::Held if is_job_state => Field::Held,
            DisplayedState::Idle if is_job_state => Field::Idle,
            _ if is_job_state && lower == "continued" => Field::Continued,
            _ if is_job_state && lower == "canceled" => Field::Cancelled,
            _ if (kind, field) == (Kind::Node, Field::State) && lower == "drained" => {
                Field::Drained
            }
            _ => field,
        };
        let value = match field {
            Field::Cancelled
            | Field::Continued
            | Field::Drained
            | Field::Stalled
            | Field::Held
            | Field::Idle => Value::Enumeration(true.into()),
            Field::Name | Field::Cluster | Field::BlamedNode | Field::Node => {
                Value::Name(kind.name_of(field, &text, operator).map_err(error)?)
            }
            Field::NodeCount | Field::Number | Field::ExitCode => Value::Number(
                text.parse()
                    .map_err(|_| error(format!("{} is not a whole number", shorten(&text))))?,
            ),
            Field::CreationTime | Field::ActiveTime => Value::Time(
                trainyard_shared::text::time::parse(&text).map_err(|e| error(e.to_string()))?,
            ),
            _ => match kind.values(field) {
                Some(values) => Value::Enumeration(
                    values
                        .iter()
                        .find(|(name, _)| name.eq_ignore_ascii_case(&text))
                        .map(|(_, value)| *value)
                        .ok_or_else(|| {
                            let mut names: Vec<&str> =
                                values.iter().map(|(name, _)| name.as_str()).collect();
                            names.extend(is_job_state.then_some(DisplayedState::Cancelled.word()));
                            error(format!(
                                "{} is not a value of {word}; use one of {}",
                                shorten(&text),
                                names.join(", ")
                            ))
                        })?,
                ),
                None => Value::Text(text),
            },
        };
        // A part of a user's name is another user, and a part of a state or a number is nothing.
        let is_whole =
            field == Field::User || matches!(value, Value::Enumeration(_) | Value::Number(_));
        let operator = match operator {
            Operator::Contains if is_whole => Operator::Equal,
            operator => operator,
        };
        let wrong = match (&value, operator) {
            (Value::Enumeration(_), Operator::Equal | Operator::NotEqual) => None,
            (Value::Enumeration(_), _) => Some("= and !="),
            (Value::Number(_) | Value::Time(_), Operator::Contains | Operator::Matches) => {
                Some("=, !=, <, <=, > and >=")
            }
            _ => None,
        };
        if let Some(usable) = wrong {
            return Err(at(
                self.text,
                operator_at.saturating_sub(1),
                format!("{word} supports only {usable}"),
            ));
        }
        Ok(Term {
            field,
            operator,
            value,
        })
    }

    fn operator(&mut self, field: &str) -> Result<Operator, FilterError> {
        for (text, operator) in [
            ("!=", Operator::NotEqual),
            ("<=", Operator::LessOrEqual),
            (">=", Operator::GreaterOrEqual),
            ("=", Operator::Equal),
            ("<", Operator::Less),
            (">", Operator::Greater),
            (":", Operator::Contains),
            ("~", Operator::Matches),
        ] {
            if self.rest().starts_with(text) {
                self.offset += text.len();
                return Ok(operator);
            }
        }
        Err(self.error(format!(
            "expected a comparison after {field}: one of =, !=, <, <=, >, >=, :, ~"
        )))
    }

    /// A word, or a text in `"` or `'` in which `\` takes the next character as it is.
    fn value(&mut self, field: &str) -> Result<String, FilterError> {
        let start = self.offset;
        let Some(quote) = self.rest().chars().next().filter(|c| "\"'".contains(*c)) else {
            let rest = self.rest();
            let end = rest
                .find(|c: char| c.is_whitespace() || "\"()".contains(c))
                .unwrap_or(rest.len());
            self.offset += end;
            if end == 0 {
                return Err(self.error(format!(
                    "expected a value for {field}: a word or a \"quoted text\""
                )));
            }
            return Ok(rest[..end].to_owned());
        };
        let mut value = String::new();
        let mut characters = self.rest().char_indices().skip(1);
        while let Some((i, c)) = characters.next() {
            match c {
                c if c == quote => {
                    self.offset += i + 1;
                    return Ok(value);
                }
                '\\' => value.extend(characters.next().map(|(_, c)| c)),
                c => value.push(c),
            }
        }
        Err(at(
            self.text,
            start,
            format!("the quoted text is not closed; add {quote} at its end"),
        ))
    }
}

pub(super) fn at(text: &str, offset: usize, message: String) -> FilterError {
    let before = text.get(..offset).unwrap_or(text);
    FilterError {
        position: before.chars().count() + 1,
        message,
    }
}

pub(super) fn shorten(text: &str) -> String {
    let mut short: String = text.chars().take(40).collect();
    if short.len() < text.len() {
        short.push('…');
    }
    short
}
