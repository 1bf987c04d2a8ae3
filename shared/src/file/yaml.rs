//! Parses YAML 1.2, with the merge keys of YAML 1.1, into values with their line and column.
//!
//! The tree is built from parser events so that depth and size can be limited while reading: an
//! alias may refer to a large value, and nested aliases grow exponentially.

use std::collections::{BTreeMap, BTreeSet};

use saphyr_parser::{Event, Marker, Parser, ScalarStyle, ScanError, Tag};

use super::tree::{Budget, Entry, MAX_DEPTH, Node, Position, SyntaxError, Value};
use super::values::number;

pub(super) fn parse(text: &str) -> Result<Node, SyntaxError> {
    // The parser keeps every token of a list in brackets before it reports the first value.
    let mut tokens = Budget::default();
    text.matches(['[', ']', '{', '}', ',', ':', '?'])
        .try_for_each(|token| tokens.count(token, Position::START))?;
    let mut builder = Builder::default();
    let mut parser = Parser::new_from_str(text);
    while let Some(event) = parser.next_event() {
        let (event, span) = event.map_err(|error| scan_error(&error))?;
        if builder.event(event, position(&span.start))? {
            break;
        }
    }
    match builder.root {
        None => Err(Position::START.error("the file is empty")),
        Some(Node {
            position,
            value: Value::Text(text),
        }) if text.contains(':') => Err(position
            .error("not valid YAML: a space is missing after the `:`, or the file is not YAML")),
        Some(root) => Ok(root),
    }
}

/// Replaces the merge key at this index with the entries of its objects. The object's own keys win,
/// and then earlier objects.
fn merge(entries: &mut Vec<Entry>, index: usize) -> Result<(), SyntaxError> {
    let Entry {
        node, key_position, ..
    } = entries.remove(index);
    let sources = match node.value {
        Value::List(items) => items,
        _ => vec![node],
    };
    let mut known: BTreeSet<String> = entries.iter().map(|entry| entry.key.clone()).collect();
    for source in sources {
        let Value::Object(mut added) = source.value else {
            return Err(key_position.error("a merge key takes an object or a list of objects; write `<<: *name` or `<<: [*a, *b]`"));
        };
        added.retain(|entry| !known.contains(&entry.key));
        known.extend(added.iter().map(|entry| entry.key.clone()));
        entries.extend(added);
    }
    Ok(())
}

fn position(marker: &Marker) -> Position {
    Position {
        line: marker.line().max(1),
        column: marker.col() + 1,
    }
}

fn scan_error(error: &ScanError) -> SyntaxError {
    // The parser's messages use the specification's terms, so add advice.
    let info = error.info();
    let advice = if info.contains("tab") {
        "; indent with spaces, not with tabs"
    } else if info.contains("mapping values are not allowed") {
        "; check the indentation, and put values that contain `: ` in quotes"
    } else if info.contains("quoted scalar") && info.contains("end of stream") {
        "; the closing quote is missing"
    } else {
        ""
    };
    position(error.marker()).error(format!("not valid YAML: {info}{advice}"))
}

/// A list or object that is not closed yet.
struct Open {
    position: Position,
    /// Number of the anchor on it; 0: none.
    anchor: usize,
    content: Content,
}

enum Content {
    List(Vec<Node>),
    Object {
        entries: Vec<Entry>,
        /// The key whose value comes next.
        key: Option<(String, Position)>,
        /// Index of the entry `<<`.
        merge_key: Option<usize>,
    },
}

#[derive(Default)]
struct Builder {
    open: Vec<Open>,
    anchors: BTreeMap<usize, Node>,
    root: Option<Node>,
    documents: usize,
    budget: Budget,
}

impl Builder {
    /// Takes an event; true at the end of the file.
    fn event(&mut self, event: Event<'_>, position: Position) -> Result<bool, SyntaxError> {
        let error = |message: &str| Err(position.error(message));
        match event {
            Event::Nothing | Event::StreamStart | Event::DocumentEnd => {}
            Event::StreamEnd => return Ok(true),
            Event::DocumentStart(_) => {
                self.documents += 1;
                if self.documents > 1 {
                    return error(
                        "the file contains a second document after `---`; put each document in its own file",
                    );
                }
            }
            Event::Alias(anchor) => {
                let Some(node) = self.anchors.get(&anchor) else {
                    return error("the alias refers to a value that contains the alias itself");
                };
                self.budget.count_all(node, self.open.len(), position)?;
                self.add(node.clone(), position)?;
            }
            Event::Scalar(text, style, anchor, tag) => {
                let value = scalar(&text, style, tag.as_deref())
                    .map_err(|message| SyntaxError { position, message })?;
                let node = Node { position, value };
                self.budget.count(&text, position)?;
                self.anchor(anchor, &node)?;
                if self.wants_key() {
                    self.key(text.into_owned(), style, position)?;
                } else {
                    self.add(node, position)?;
                }
            }
            Event::SequenceStart(anchor, tag) => {
                self.begin(
                    Content::List(Vec::new()),
                    anchor,
                    tag.as_deref(),
                    "seq",
                    position,
                )?;
            }
            Event::MappingStart(anchor, tag) => {
                let content = Content::Object {
                    entries: Vec::new(),
                    key: None,
                    merge_key: None,
                };
                self.begin(content, anchor, tag.as_deref(), "map", position)?;
            }
            Event::SequenceEnd | Event::MappingEnd => {
                if let Some(open) = self.open.pop() {
                    let value = match open.content {
                        Content::List(items) => Value::List(items),
                        Content::Object {
                            mut entries,
                            merge_key,
                            ..
                        } => {
                            if let Some(index) = merge_key.filter(|index| *index < entries.len()) {
                                merge(&mut entries, index)?;
                            }
                            Value::Object(entries)
                        }
                    };
                    let node = Node {
                        position: open.position,
                        value,
                    };
                    self.anchor(open.anchor, &node)?;
                    self.add(node, position)?;
                }
            }
        }
        Ok(false)
    }

    fn begin(
        &mut self,
        content: Content,
        anchor: usize,
        tag: Option<&Tag>,
        plain_tag: &str,
        position: Position,
    ) -> Result<(), SyntaxError> {
        let refuse = |message: &str| Err(position.error(message));
        if self.open.len() >= MAX_DEPTH {
            return refuse("nested too deeply");
        }
        if self.wants_key() {
            return refuse("a key must be a string, not a list or an object");
        }
        if tag.is_some_and(|tag| !tag.is_yaml_core_schema() || tag.suffix != plain_tag) {
            return refuse("YAML tags are not supported here; remove the tag");
        }
        self.budget.count("", position)?;
        self.open.push(Open {
            position,
            anchor,
            content,
        });
        Ok(())
    }

    /// Whether the next value is a key.
    fn wants_key(&self) -> bool {
        let content = self.open.last().map(|open| &open.content);
        matches!(content, Some(Content::Object { key: None, .. }))
    }

    fn key(
        &mut self,
        text: String,
        style: ScalarStyle,
        position: Position,
    ) -> Result<(), SyntaxError> {
        if let Some(open) = self.open.last_mut()
            && let Content::Object {
                entries,
                key,
                merge_key,
            } = &mut open.content
        {
            if text == "<<"
                && style == ScalarStyle::Plain
                && merge_key.replace(entries.len()).is_some()
            {
                let message =
                    "an object can have only one merge key; write `<<: [*a, *b]`".to_owned();
                return Err(SyntaxError { position, message });
            }
            *key = Some((text, position));
        }
        Ok(())
    }

    /// Puts a complete value where it belongs.
    fn add(&mut self, node: Node, position: Position) -> Result<(), SyntaxError> {
        match self.open.last_mut() {
            None => self.root = Some(node),
            Some(Open { content, .. }) => match content {
                Content::List(items) => items.push(node),
                Content::Object { entries, key, .. } => match key.take() {
                    Some((key, key_position)) => entries.push(Entry {
                        key,
                        key_position,
                        node,
                    }),
                    None => {
                        return Err(
                            position.error("a key cannot be an alias; write the key itself")
                        );
                    }
                },
            },
        }
        Ok(())
    }

    fn anchor(&mut self, anchor: usize, node: &Node) -> Result<(), SyntaxError> {
        if anchor != 0 {
            self.budget.count_all(node, 0, node.position)?;
            self.anchors.insert(anchor, node.clone());
        }
        Ok(())
    }
}

/// The value of a scalar by YAML's core schema.
fn scalar(text: &str, style: ScalarStyle, tag: Option<&Tag>) -> Result<Value, String> {
    let wanted = match tag {
        None => None,
        Some(tag) if tag.is_yaml_core_schema() => Some(tag.suffix.as_str()),
        Some(_) => return Err("YAML tags are not supported here; remove the tag".to_owned()),
    };
    let value = match (wanted, style) {
        (Some("str"), _) => return Ok(Value::Text(text.to_owned())),
        (None, ScalarStyle::Plain) | (Some(_), _) => plain(text),
        (None, _) => return Ok(Value::Text(text.to_owned())),
    };
    match (wanted, &value) {
        (None, _)
        | (Some("null"), Value::Null)
        | (Some("bool"), Value::Bool(_))
        | (Some("int" | "float"), Value::Number(_)) => Ok(value),
        (Some(_), _) => Err("the value does not match its YAML tag; remove the tag".to_owned()),
    }
}

fn plain(text: &str) -> Value {
    match text {
        "" | "~" | "null" | "Null" | "NULL" => Value::Null,
        "true" | "True" | "TRUE" | "false" | "False" | "FALSE" => Value::Bool(text.to_owned()),
        _ if number(text).is_some() => Value::Number(text.to_owned()),
        _ => Value::Text(text.to_owned()),
    }
}
