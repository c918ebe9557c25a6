//! The faults of a run. As in Jepsen, a *nemesis* injects one kind of fault again and again.
//!
//! Start reading at [`Nemesis::inject`], which injects one fault, ends it, and waits until the cluster has
//! recovered.
//!
//! | module | content |
//! |---|---|
//! | [`nemesis`] | the list of all faults, and the set-up that each one needs |
//! | [`partition`] | chooses the packets that a partition drops, without I/O |
//! | [`sickness`] | chooses the details of a fault that leaves all processes running, without I/O |
//! | [`faults`] | carries out each fault on the cluster |

pub(crate) mod faults;
mod nemesis;
mod partition;
pub(crate) mod sickness;

pub(crate) use nemesis::Nemesis;
