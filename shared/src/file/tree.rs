//! The values of a JSON or YAML file, each with its position.

/// Deepest nesting; no file of Trainyard needs a tenth of it.
pub(super) const MAX_DEPTH: usize = 64;

/// A place in a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Position {
    /// From 1.
    pub(super) line: usize,
    /// From 1, in characters.
    pub(super) column: usize,
}

impl Position {
    pub(super) const START: Position = Position { line: 1, column: 1 };

    /// A syntax error at this position.
    pub(super) fn error(self, message: impl Into<String>) -> SyntaxError {
        SyntaxError {
            position: self,
            message: message.into(),
        }
    }
}

/// A value and where it begins.
#[derive(Debug, Clone)]
pub(super) struct Node {
    pub(super) position: Position,
    pub(super) value: Value,
}

/// A value. Scalars keep their text, because the field's type decides how it is read.
#[derive(Debug, Clone)]
pub(super) enum Value {
    Null,
    Bool(String),
    Number(String),
    Text(String),
    List(Vec<Node>),
    Object(Vec<Entry>),
}

/// A key of an object and its value. Keys may repeat: the reader reports it.
#[derive(Debug, Clone)]
pub(super) struct Entry {
    pub(super) key: String,
    pub(super) key_position: Position,
    pub(super) node: Node,
}

impl Value {
    /// A scalar as it was written.
    pub(super) fn text(&self) -> Option<&str> {
        match self {
            Value::Bool(text) | Value::Number(text) | Value::Text(text) => Some(text),
            Value::Null | Value::List(_) | Value::Object(_) => None,
        }
    }

    /// What it is, for messages. The content is never shown: it may be a secret.
    pub(super) fn kind(&self) -> &'static str {
        match self {
            Value::Null => "nothing",
            Value::Bool(_) => "true or false",
            Value::Number(_) => "a number",
            Value::Text(_) => "a string",
            Value::List(_) => "a list",
            Value::Object(_) => "an object",
        }
    }
}

/// A JSON or YAML syntax error.
#[derive(Debug)]
pub(super) struct SyntaxError {
    pub(super) position: Position,
    pub(super) message: String,
}

/// What reading a file has cost. Every value counts, and so does every copy of one.
#[derive(Debug, Default)]
pub(super) struct Budget {
    values: usize,
    text_bytes: usize,
}

impl Budget {
    const MAX_VALUES: usize = 200_000;
    const MAX_TEXT_BYTES: usize = 5 << 20;

    /// Counts one value.
    pub(super) fn count(&mut self, text: &str, position: Position) -> Result<(), SyntaxError> {
        self.values += 1;
        self.text_bytes += text.len();
        if self.values > Self::MAX_VALUES || self.text_bytes > Self::MAX_TEXT_BYTES {
            let message =
                "the file is too large at this point, counting what aliases and short forms stand for"
                    .to_owned();
            return Err(SyntaxError { position, message });
        }
        Ok(())
    }

    /// Counts a value and everything in it. `depth`: the lists and objects around it.
    pub(super) fn count_all(
        &mut self,
        node: &Node,
        depth: usize,
        position: Position,
    ) -> Result<(), SyntaxError> {
        if depth > MAX_DEPTH {
            let message = "nested too deeply".to_owned();
            return Err(SyntaxError { position, message });
        }
        self.count(node.value.text().unwrap_or_default(), position)?;
        match &node.value {
            Value::List(items) => items
                .iter()
                .try_for_each(|item| self.count_all(item, depth + 1, position)),
            Value::Object(entries) => entries.iter().try_for_each(|entry| {
                self.count(&entry.key, position)?;
                self.count_all(&entry.node, depth + 1, position)
            }),
            _ => Ok(()),
        }
    }
}
