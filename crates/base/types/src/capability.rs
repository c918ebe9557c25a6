//! Capabilities of frameworks and agents, stored as bit sets of the v1 API's numbers.

use minicbor::{Decode, Encode};
use serde::{Serialize, Serializer};

macro_rules! capabilities {
    (
        $(#[$one_doc:meta])* $one:ident, $(#[$set_doc:meta])* $set:ident:
        $($variant:ident = $number:literal $name:literal),+ $(,)?
    ) => {
        $(#[$one_doc])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
        #[repr(i32)]
        #[expect(missing_docs, reason = "the names are Mesos' and say it")]
        pub enum $one {
            $($variant = $number,)+
        }

        impl $one {
            /// All capabilities, in the order of the API's numbers.
            pub const ALL: &[Self] = &[$(Self::$variant),+];

            /// Name of the capability in the API.
            pub fn name(self) -> &'static str {
                match self {
                    $(Self::$variant => $name,)+
                }
            }

            /// Looks up a capability by its name in the API.
            pub fn from_name(name: &str) -> Option<Self> {
                Self::ALL.iter().copied().find(|one| one.name() == name)
            }

            /// Looks up a capability by its number in the API.
            pub fn from_number(number: i32) -> Option<Self> {
                Self::ALL.iter().copied().find(|one| *one as i32 == number)
            }
        }

        $(#[$set_doc])*
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode)]
        #[cbor(transparent)]
        pub struct $set(#[n(0)] u32);

        impl Serialize for $set {
            fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                serializer.collect_seq(self.iter().map($one::name))
            }
        }

        impl $set {
            /// The empty set.
            pub const NONE: Self = Self(0);

            /// All capabilities that this version supports.
            pub fn all() -> Self {
                $one::ALL.iter().copied().collect()
            }

            /// Returns true if the set includes `one`.
            pub fn has(self, one: $one) -> bool {
                self.0 & (1 << one as i32) != 0
            }

            /// Returns the set with `one` added.
            #[must_use]
            pub fn with(self, one: $one) -> Self {
                Self(self.0 | 1 << one as i32)
            }

            /// Returns the set with `one` removed.
            #[must_use]
            pub fn without(self, one: $one) -> Self {
                Self(self.0 & !(1 << one as i32))
            }

            /// Creates a set from API numbers. As in Mesos, unknown numbers are ignored.
            pub fn from_numbers(numbers: impl IntoIterator<Item = i32>) -> Self {
                numbers.into_iter().filter_map($one::from_number).collect()
            }

            /// The API numbers in ascending order.
            pub fn numbers(self) -> impl Iterator<Item = i32> {
                self.iter().map(|one| one as i32)
            }

            /// The capabilities, in the order of the API's numbers.
            pub fn iter(self) -> impl Iterator<Item = $one> {
                $one::ALL.iter().copied().filter(move |one| self.has(*one))
            }
        }

        impl FromIterator<$one> for $set {
            fn from_iter<I: IntoIterator<Item = $one>>(list: I) -> Self {
                list.into_iter().fold(Self::NONE, Self::with)
            }
        }
    };
}

capabilities! {
    /// A capability of a framework. The numbers are those of `mesos.v1.FrameworkInfo.Capability.Type`.
    FrameworkCapability,
    /// Set of framework capabilities.
    FrameworkCapabilities:
    RevocableResources = 1 "REVOCABLE_RESOURCES",
    TaskKillingState = 2 "TASK_KILLING_STATE",
    GpuResources = 3 "GPU_RESOURCES",
    SharedResources = 4 "SHARED_RESOURCES",
    PartitionAware = 5 "PARTITION_AWARE",
    MultiRole = 6 "MULTI_ROLE",
    ReservationRefinement = 7 "RESERVATION_REFINEMENT",
    RegionAware = 8 "REGION_AWARE",
}

capabilities! {
    /// A capability of an agent. The numbers are those of `mesos.v1.AgentInfo.Capability.Type`.
    AgentCapability,
    /// Set of agent capabilities.
    AgentCapabilities:
    MultiRole = 1 "MULTI_ROLE",
    HierarchicalRole = 2 "HIERARCHICAL_ROLE",
    ReservationRefinement = 3 "RESERVATION_REFINEMENT",
    ResourceProvider = 4 "RESOURCE_PROVIDER",
    ResizeVolume = 5 "RESIZE_VOLUME",
    AgentOperationFeedback = 6 "AGENT_OPERATION_FEEDBACK",
    AgentDraining = 7 "AGENT_DRAINING",
    TaskResourceLimits = 8 "TASK_RESOURCE_LIMITS",
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn capabilities_convert_to_numbers_and_names_and_back() {
        for one in FrameworkCapability::ALL {
            assert_eq!(FrameworkCapability::from_number(*one as i32), Some(*one));
            assert_eq!(FrameworkCapability::from_name(one.name()), Some(*one));
        }
        assert_eq!(AgentCapabilities::from_numbers(1..=8), AgentCapabilities::all());
        assert_eq!(AgentCapabilities::from_numbers([8, 2, 2]).numbers().collect::<Vec<_>>(), [2, 8]);
    }

    #[test]
    fn unknown_numbers_are_ignored() {
        assert_eq!(
            FrameworkCapabilities::from_numbers([0, -1, 9, 31, 32, i32::MIN]),
            FrameworkCapabilities::NONE
        );
    }

    #[test]
    fn capabilities_can_be_added_and_removed() {
        let set = FrameworkCapabilities::NONE.with(FrameworkCapability::MultiRole);
        assert!(set.has(FrameworkCapability::MultiRole) && !set.has(FrameworkCapability::GpuResources));
        assert_eq!(set.without(FrameworkCapability::MultiRole), FrameworkCapabilities::NONE);
    }
}
