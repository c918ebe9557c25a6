//! Builds a tree with line numbers from YAML, and resolves aliases and merge keys.

use std::collections::BTreeMap;
use std::rc::Rc;

use granit_parser::{Event, Parser, ScalarStyle, StrInput};

/// Maximum nesting. Each alias counts as a copy of its anchor.
const DEPTH_MAX: usize = 32;
/// Maximum number of keys and values. Each alias counts as a copy of its anchor.
const NODES_MAX: usize = 200_000;
const KEY_BYTES_MAX: usize = 256;

/// A line and a message.
type Error = (usize, String);

#[derive(Clone)]
pub(crate) struct Node {
    /// In a mapping, the line of the key.
    pub(crate) line: usize,
    pub(crate) value: Rc<Value>,
    height: usize,
}

/// Scalars stay text, because only the field knows their type: `no` and `0440` are not converted by accident.
pub(crate) enum Value {
    Null,
    Scalar(String),
    List(Vec<Node>),
    Mapping(BTreeMap<String, Node>),
}

struct Builder<'a> {
    parser: Parser<'a, StrInput<'a>>,
    /// Each complete anchor with its number of nodes.
    anchors: BTreeMap<usize, (Node, usize)>,
    nodes: usize,
}

pub(crate) fn parse(text: &str) -> Result<Node, Error> {
    let mut builder = Builder { parser: Parser::new_from_str(text), anchors: BTreeMap::new(), nodes: 0 };
    let root = builder.node(0)?.ok_or((0, "the file is empty".to_owned()))?;
    match builder.node(0)? {
        Some(second) => Err((second.line, "a file can have only one YAML document".to_owned())),
        None => Ok(root),
    }
}

impl Builder<'_> {
    /// Returns the next node, or `None` at the end of a collection or of the file.
    fn node(&mut self, depth: usize) -> Result<Option<Node>, Error> {
        let nodes_before = self.nodes;
        while let Some(parsed) = self.parser.next() {
            let (event, span) =
                parsed.map_err(|error| (error.marker().line(), format!("invalid YAML: {}", error.info())))?;
            let line = span.start.line();
            let (value, anchor) = match event {
                Event::Scalar { tag: Some(tag), .. }
                | Event::SequenceStart { tag: Some(tag), .. }
                | Event::MappingStart { tag: Some(tag), .. } => {
                    return Err((line, format!("the YAML tag {tag} is not supported")));
                }
                Event::Alias { anchor_id, .. } => {
                    let anchor = self.anchors.get(&anchor_id).cloned();
                    let (node, nodes) =
                        anchor.ok_or((line, "an alias cannot be inside its own anchor".to_owned()))?;
                    self.count(line, nodes, depth + node.height)?;
                    return Ok(Some(node));
                }
                Event::Scalar { value, style, anchor_id, .. } => {
                    self.count(line, 1, depth)?;
                    let is_null = matches!(style, ScalarStyle::Plain { .. })
                        && matches!(&*value, "" | "~" | "null" | "Null" | "NULL");
                    (if is_null { Value::Null } else { Value::Scalar(value.into_owned()) }, anchor_id)
                }
                Event::SequenceStart { anchor_id, .. } => {
                    (Value::List(self.children(line, depth)?), anchor_id)
                }
                Event::MappingStart { anchor_id, .. } => (mapping(&self.children(line, depth)?)?, anchor_id),
                Event::SequenceEnd { .. } | Event::MappingEnd { .. } => break,
                _ => continue,
            };
            let height = match &value {
                Value::List(items) => items.iter().map(|item| item.height + 1).max(),
                Value::Mapping(entries) => entries.values().map(|entry| entry.height + 1).max(),
                Value::Null | Value::Scalar(_) => None,
            };
            let node = Node { line, value: Rc::new(value), height: height.unwrap_or(0) };
            if anchor != 0 {
                self.anchors.insert(anchor, (node.clone(), self.nodes - nodes_before));
            }
            return Ok(Some(node));
        }
        Ok(None)
    }

    fn children(&mut self, line: usize, depth: usize) -> Result<Vec<Node>, Error> {
        self.count(line, 1, depth)?;
        std::iter::from_fn(|| self.node(depth + 1).transpose()).collect()
    }

    fn count(&mut self, line: usize, nodes: usize, depth: usize) -> Result<(), Error> {
        self.nodes += nodes;
        if self.nodes > NODES_MAX {
            return Err((line, format!("with its aliases, the file has more than {NODES_MAX} values")));
        }
        if depth > DEPTH_MAX {
            return Err((line, format!("values are nested more than {DEPTH_MAX} levels deep")));
        }
        Ok(())
    }
}

/// Builds a mapping from alternating keys and values. Its own keys override merged ones, and earlier merges override later ones.
fn mapping(children: &[Node]) -> Result<Value, Error> {
    let mut entries = BTreeMap::new();
    let mut merged = Vec::new();
    for [key, value] in children.as_chunks().0 {
        match (&*key.value, &*value.value) {
            (Value::Scalar(name), Value::List(items)) if name == "<<" => merged.extend(items),
            (Value::Scalar(name), _) if name == "<<" => merged.push(value),
            (Value::Scalar(name), _) if name.len() <= KEY_BYTES_MAX => {
                if let Some(first) = entries.insert(name.clone(), Node { line: key.line, ..value.clone() }) {
                    return Err((key.line, format!("{name}: this key is already in line {}", first.line)));
                }
            }
            _ => return Err((key.line, format!("a key must be a text of at most {KEY_BYTES_MAX} bytes"))),
        }
    }
    for source in merged {
        let Value::Mapping(defaults) = &*source.value else {
            return Err((source.line, "<<: only mappings can be merged".to_owned()));
        };
        for (name, value) in defaults {
            entries.entry(name.clone()).or_insert_with(|| value.clone());
        }
    }
    Ok(Value::Mapping(entries))
}
