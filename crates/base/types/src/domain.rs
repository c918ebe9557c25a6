//! Fault domains: locations of machines that fail together.

use std::{fmt, str::FromStr, sync::Arc};

/// A region and a zone within it. Only region-aware frameworks are offered agents from other regions than the
/// leader's.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct FaultDomain {
    /// Region, for example a city.
    pub region: Arc<str>,
    /// Zone within the region, for example a building.
    pub zone: Arc<str>,
}

/// Error for a text that is not of the form `REGION/ZONE`.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0:?} is not REGION/ZONE")]
pub struct FaultDomainTextError(pub String);

impl FromStr for FaultDomain {
    type Err = FaultDomainTextError;

    /// Parses `region/zone`: two non-empty names with a single slash between them.
    fn from_str(text: &str) -> Result<Self, FaultDomainTextError> {
        let is_name = |name: &str| !name.is_empty() && !name.contains('/') && name.trim() == name;
        match text.split_once('/') {
            Some((region, zone)) if is_name(region) && is_name(zone) => {
                Ok(Self { region: region.into(), zone: zone.into() })
            }
            _ => Err(FaultDomainTextError(text.to_owned())),
        }
    }
}

impl fmt::Display for FaultDomain {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.region, self.zone)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_fault_domain_has_the_form_region_slash_zone() {
        let good: FaultDomain = "eu-north/hall 2".parse().unwrap();
        assert_eq!((&*good.region, &*good.zone), ("eu-north", "hall 2"));
        assert_eq!(good.to_string(), "eu-north/hall 2");
        for wrong in ["", "eu", "/", "eu/", "/a", "eu/a/b", " eu/a", "eu/a "] {
            let error = wrong.parse::<FaultDomain>().unwrap_err();
            assert_eq!(error, FaultDomainTextError(wrong.to_owned()));
            assert!(error.to_string().contains(&format!("{wrong:?}")), "{error}");
        }
    }
}
