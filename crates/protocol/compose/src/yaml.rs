//! Builds a tree with line numbers from YAML, and resolves aliases and merge keys.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::rc::Rc;

use granit_parser::{Event, Parser, ScalarStyle, StrInput};

use crate::variables::{Expanded, Variables};

/// Maximum nesting. Each alias counts as a copy of its anchor.
const DEPTH_MAX: usize = 32;
/// Maximum number of keys and values. Each alias counts as a copy of its anchor.
const NODES_MAX: usize = 200_000;
const KEY_BYTES_MAX: usize = 256;

/// A line and a message.
type Error = (usize, String);

/// A file, with the context that its values keep when they are merged into another file.
#[derive(Default)]
pub(crate) struct Origin {
    pub(crate) file: PathBuf,
    /// The start of relative paths.
    pub(crate) folder: PathBuf,
    /// The variables of an included project. Those of the main project override them.
    pub(crate) variables: Rc<Variables>,
}

/// A line of a file.
#[derive(Clone)]
pub(crate) struct Place {
    pub(crate) origin: Rc<Origin>,
    pub(crate) line: usize,
}

/// The effect of a value on the one that it is merged into.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Tag {
    Merge,
    Override,
    Reset,
}

#[derive(Clone)]
pub(crate) struct Node {
    /// In a mapping, the place of the key.
    pub(crate) place: Place,
    pub(crate) value: Rc<Value>,
    pub(crate) tag: Tag,
    /// Only the parser keeps it up to date.
    height: usize,
}

pub(crate) type Entries = BTreeMap<String, Node>;

/// Scalars stay text, because only the field knows their type: `no` and `0440` are not converted by accident.
pub(crate) enum Value {
    Null,
    Scalar(Expanded),
    List(Vec<Node>),
    Mapping(Entries),
}

impl Node {
    /// Returns another value with the same place and tag.
    pub(crate) fn with(&self, value: Value) -> Self {
        Self { value: Rc::new(value), ..self.clone() }
    }

    pub(crate) fn with_text(&self, text: &str) -> Self {
        self.with(Value::Scalar(Expanded { text: text.to_owned(), has_variable: false }))
    }

    pub(crate) fn text(&self) -> Option<&str> {
        if let Value::Scalar(scalar) = &*self.value { Some(&scalar.text) } else { None }
    }

    pub(crate) fn entries(&self) -> Option<&Entries> {
        if let Value::Mapping(entries) = &*self.value { Some(entries) } else { None }
    }

    pub(crate) fn get(&self, key: &str) -> Option<&Self> {
        self.entries()?.get(key)
    }

    /// Returns a mapping with this entry, or without it. Any other value stays as it is.
    pub(crate) fn with_entry(&self, key: &str, node: Option<Self>) -> Self {
        let Some(mut entries) = self.entries().cloned() else { return self.clone() };
        entries.remove(key);
        entries.extend(node.map(|node| (key.to_owned(), node)));
        self.with(Value::Mapping(entries))
    }
}

struct Builder<'a> {
    parser: Parser<'a, StrInput<'a>>,
    origin: Rc<Origin>,
    /// Each complete anchor with its number of nodes.
    anchors: BTreeMap<usize, (Node, usize)>,
    nodes: usize,
}

/// Parses a file. An empty one is null.
pub(crate) fn parse(text: &str, origin: Rc<Origin>) -> Result<Node, Error> {
    let place = Place { origin: origin.clone(), line: 0 };
    let mut builder =
        Builder { parser: Parser::new_from_str(text), origin, anchors: BTreeMap::new(), nodes: 0 };

    let Some(root) = builder.node(0)? else {
        return Ok(Node { place, value: Rc::new(Value::Null), tag: Tag::Merge, height: 0 });
    };

    match builder.node(0)? {
        Some(second) => Err((second.place.line, "a file can have only one YAML document".to_owned())),
        None => Ok(root),
    }
}

fn parse_tag(name: Option<&str>) -> Result<Tag, String> {
    let Some(name) = name else { return Ok(Tag::Merge) };
    match name.strip_prefix("tag:yaml.org,2002:").unwrap_or(name) {
        "!override" => Ok(Tag::Override),
        "!reset" => Ok(Tag::Reset),
        "bool" | "float" | "int" | "map" | "merge" | "null" | "seq" | "str" => Ok(Tag::Merge),
        _ => Err(format!("the YAML tag {name:.80} is not supported; Compose has !reset and !override")),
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

            let tag_name = match &event {
                Event::Scalar { tag: Some(tag), .. }
                | Event::SequenceStart { tag: Some(tag), .. }
                | Event::MappingStart { tag: Some(tag), .. } => Some(tag.to_string()),
                _ => None,
            };
            let tag = parse_tag(tag_name.as_deref()).map_err(|message| (line, message))?;

            let (value, anchor) = match event {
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
                        && matches!(&*value, "" | "~" | "null" | "Null" | "NULL")
                        && !tag_name.is_some_and(|name| name.ends_with(":str"));
                    let scalar = Expanded { text: value.into_owned(), has_variable: false };
                    (if is_null { Value::Null } else { Value::Scalar(scalar) }, anchor_id)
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
            let place = Place { origin: self.origin.clone(), line };
            let node = Node { place, value: Rc::new(value), tag, height: height.unwrap_or(0) };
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

/// Builds a mapping from alternating keys and values. Its own keys override merged ones, and earlier merges
/// override later ones.
fn mapping(children: &[Node]) -> Result<Value, Error> {
    let mut entries = BTreeMap::new();
    let mut merged = Vec::new();
    for [key, value] in children.as_chunks().0 {
        let line = key.place.line;
        match (key.text(), &*value.value) {
            (Some("<<"), Value::List(items)) => merged.extend(items),
            (Some("<<"), _) => merged.push(value),
            (Some(name), _) if name.len() <= KEY_BYTES_MAX => {
                let node = Node { place: key.place.clone(), ..value.clone() };
                if let Some(first) = entries.insert(name.to_owned(), node) {
                    return Err((line, format!("{name}: this key is already in line {}", first.place.line)));
                }
            }
            _ => return Err((line, format!("a key must be a text of at most {KEY_BYTES_MAX} bytes"))),
        }
    }

    for source in merged {
        let Value::Mapping(defaults) = &*source.value else {
            return Err((source.place.line, "<<: only mappings can be merged".to_owned()));
        };
        for (name, value) in defaults {
            entries.entry(name.clone()).or_insert_with(|| value.clone());
        }
    }

    Ok(Value::Mapping(entries))
}
