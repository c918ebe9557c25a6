//! Reads types from JSON that do not implement [`Deserialize`] themselves.

use std::{
    collections::{BTreeMap, BTreeSet},
    error::Error,
    iter::successors,
    sync::Arc,
};

use mesarch_types::{
    AgentCapabilities, AgentCapability, AgentId, Attribute, BoundedRegex, Constraint, Constraints,
    FrameworkCapabilities, FrameworkCapability, FrameworkId, Predicate, Quantities, Resources, Role,
    Selector, parse_attributes,
};
use serde::{Deserialize, Deserializer, de::Error as _};

use super::resource_json::resources_from_json;

/// A type with a JSON format in scenarios. Fields name it as
/// `#[serde(deserialize_with = "FromJson::from_json")]`.
pub(super) trait FromJson: Sized {
    fn from_json<'de, D: Deserializer<'de>>(json: D) -> Result<Self, D::Error>;
}

/// Implements [`FromJson`] by converting a type that serde can read.
macro_rules! from_json {
    ($($type:ty: $json:ty => $convert:expr,)+) => {$(
        impl FromJson for $type {
            fn from_json<'de, D: Deserializer<'de>>(json: D) -> Result<Self, D::Error> {
                let convert: fn($json) -> Result<Self, String> = $convert;
                convert(<$json>::deserialize(json)?).map_err(D::Error::custom)
            }
        }
    )+};
}

from_json! {
    FrameworkId: String => |id| Ok(id.into()),
    AgentId: String => |id| Ok(id.into()),
    Role: String => |text| Role::parse(&text).map_err(with_causes),
    Resources: serde_json::Value => resources_from_json,
    Quantities: String => |text| text.parse().map_err(with_causes),
    BoundedRegex: String => |text| BoundedRegex::new(&text).map_err(with_causes),
    Arc<[Attribute]>: String => |text| parse_attributes(&text).map(Into::into).map_err(with_causes),
    AgentCapabilities: Vec<String> => |names| named(&names, AgentCapability::from_name),
    FrameworkCapabilities: Vec<String> => |names| named(&names, FrameworkCapability::from_name),
    Constraints: Vec<Vec<ConstraintJson>> => |groups| {
        let groups = groups.into_iter().map(|group| group.into_iter().map(Into::into).collect()).collect();
        Constraints::new(groups).map_err(with_causes)
    },
}

/// Joins the messages of an error and its causes.
pub(super) fn with_causes(error: impl Error + 'static) -> String {
    let causes = successors(Some(&error as &(dyn Error + 'static)), |&error| error.source());
    causes.map(ToString::to_string).collect::<Vec<_>>().join(": ")
}

fn named<T, S: FromIterator<T>>(names: &[String], find: fn(&str) -> Option<T>) -> Result<S, String> {
    names.iter().map(|name| find(name).ok_or_else(|| format!("there is no capability {name:?}"))).collect()
}

/// Makes serde read the elements of a collection through [`FromJson`].
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Element<T>(T);

impl<'de, T: FromJson> Deserialize<'de> for Element<T> {
    fn deserialize<D: Deserializer<'de>>(json: D) -> Result<Self, D::Error> {
        T::from_json(json).map(Self)
    }
}

impl<T: FromJson> FromJson for Option<T> {
    fn from_json<'de, D: Deserializer<'de>>(json: D) -> Result<Self, D::Error> {
        Ok(Option::<Element<T>>::deserialize(json)?.map(|element| element.0))
    }
}

impl<T: FromJson> FromJson for Vec<T> {
    fn from_json<'de, D: Deserializer<'de>>(json: D) -> Result<Self, D::Error> {
        Ok(Vec::<Element<T>>::deserialize(json)?.into_iter().map(|element| element.0).collect())
    }
}

impl<T: FromJson + Ord> FromJson for BTreeSet<T> {
    fn from_json<'de, D: Deserializer<'de>>(json: D) -> Result<Self, D::Error> {
        Ok(Vec::<T>::from_json(json)?.into_iter().collect())
    }
}

impl<K: FromJson + Ord, V: FromJson> FromJson for BTreeMap<K, V> {
    fn from_json<'de, D: Deserializer<'de>>(json: D) -> Result<Self, D::Error> {
        let map = BTreeMap::<Element<K>, Element<V>>::deserialize(json)?;
        Ok(map.into_iter().map(|(key, value)| (key.0, value.0)).collect())
    }
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ConstraintJson {
    selector: SelectorJson,
    predicate: PredicateJson,
}

#[derive(Deserialize)]
#[serde(rename_all = "snake_case")]
enum SelectorJson {
    AttributeName(Arc<str>),
    PseudoattributeType(PseudoattributeType),
}

#[derive(Deserialize)]
#[serde(rename_all = "UPPERCASE")]
enum PseudoattributeType {
    Hostname,
    Region,
    Zone,
}

#[derive(Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
enum PredicateJson {
    Exists {},
    NotExists {},
    TextEquals { value: Arc<str> },
    TextNotEquals { value: Arc<str> },
    TextMatches(Pattern),
    TextNotMatches(Pattern),
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Pattern {
    #[serde(deserialize_with = "FromJson::from_json")]
    regex: BoundedRegex,
}

impl From<ConstraintJson> for Constraint {
    fn from(ConstraintJson { selector, predicate }: ConstraintJson) -> Self {
        let selector = match selector {
            SelectorJson::AttributeName(name) => Selector::Attribute(name),
            SelectorJson::PseudoattributeType(PseudoattributeType::Hostname) => Selector::Hostname,
            SelectorJson::PseudoattributeType(PseudoattributeType::Region) => Selector::Region,
            SelectorJson::PseudoattributeType(PseudoattributeType::Zone) => Selector::Zone,
        };
        let predicate = match predicate {
            PredicateJson::Exists {} => Predicate::Exists,
            PredicateJson::NotExists {} => Predicate::NotExists,
            PredicateJson::TextEquals { value } => Predicate::TextEquals(value),
            PredicateJson::TextNotEquals { value } => Predicate::TextNotEquals(value),
            PredicateJson::TextMatches(Pattern { regex }) => Predicate::TextMatches(regex),
            PredicateJson::TextNotMatches(Pattern { regex }) => Predicate::TextNotMatches(regex),
        };
        Self { selector, predicate }
    }
}
