//! Conversion of agent attributes.

use mesarch_proto::mesos::v1;
use mesarch_types::{
    attribute::{Attribute, AttributeNumber, AttributeValue},
    resource::Ranges,
};

/// Converts attributes from the v1 API and keeps their order. Ignores attributes whose value is missing, not
/// finite or a set: Mesos does not allow sets here, and constraints cannot compare attributes without a
/// value.
pub fn attributes_from_v1(list: &[v1::Attribute]) -> Vec<Attribute> {
    list.iter().filter_map(from_v1).collect()
}

fn from_v1(attribute: &v1::Attribute) -> Option<Attribute> {
    let value = match v1::value::Type::try_from(attribute.r#type).ok()? {
        v1::value::Type::Scalar => {
            AttributeValue::Scalar(AttributeNumber::new(attribute.scalar.as_ref()?.value)?)
        }
        v1::value::Type::Ranges => {
            let ranges = &attribute.ranges.as_ref()?.range;
            AttributeValue::Ranges(Ranges::new(ranges.iter().map(|range| (range.begin, range.end)))?)
        }
        v1::value::Type::Text => AttributeValue::Text(attribute.text.as_ref()?.value.as_str().into()),
        v1::value::Type::Set => return None,
    };
    Some(Attribute { name: attribute.name.as_str().into(), value })
}

/// Converts attributes to the v1 API and keeps their order.
pub fn attributes_to_v1(list: &[Attribute]) -> Vec<v1::Attribute> {
    list.iter().map(to_v1).collect()
}

fn to_v1(attribute: &Attribute) -> v1::Attribute {
    let mut out = v1::Attribute { name: attribute.name.to_string(), ..Default::default() };
    match &attribute.value {
        AttributeValue::Scalar(number) => {
            out.r#type = v1::value::Type::Scalar as i32;
            out.scalar = Some(v1::value::Scalar { value: number.get() });
        }
        AttributeValue::Ranges(ranges) => {
            out.r#type = v1::value::Type::Ranges as i32;
            out.ranges = Some(super::resource::ranges_to_v1(ranges));
        }
        AttributeValue::Text(text) => {
            out.r#type = v1::value::Type::Text as i32;
            out.text = Some(v1::value::Text { value: text.to_string() });
        }
    }
    out
}

#[cfg(test)]
mod tests {
    use mesarch_types::attribute::parse_attributes;

    use super::*;

    #[test]
    fn converted_attributes_keep_type_and_order() {
        let ours = parse_attributes("rack:r1;lat:52.22967;ports:[1-2, 4-4];rack:r2").expect("good");
        assert_eq!(attributes_from_v1(&attributes_to_v1(&ours)), ours);
    }

    #[test]
    fn attributes_without_a_value_are_omitted() {
        let broken = v1::Attribute { name: "x".into(), r#type: 0, ..Default::default() };
        assert_eq!(attributes_from_v1(&[broken]), []);
    }
}
