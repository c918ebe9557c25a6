//! Serves owed slots first, and keeps small tasks from starving large ones.
//!
//! Freed resources are offered at once, so a busy cluster never has much room on one agent. A *claim* is a
//! demand that waits. A *hold* books a claim on suitable agents, where the resources of ending tasks then
//! gather. The hold also counts in shares and quota. Barring only the clients that are later in the order
//! would not be enough, because the order keeps changing.
//!
//! The stages read the book in `claims.rs`. A *review* decides about the holds, once per second:
//!
//! | stage | file | result |
//! |---|---|---|
//! | select the claims to look at | `applicants.rs` | the holds to check, and the applicants |
//! | estimate when agents have room | `forecast.rs` | the possible starts on each agent |
//! | find the suitable agents | `search.rs` | a candidate for each start |
//! | choose among them | `choice.rs` | the places of a hold |
//! | run these, and record the result | `review.rs` | the hold of each claim, and its expected start |
//!
//! Each plan then begins with these stages. `plan.rs` runs them, and adds their offers to the plan:
//!
//! | stage | file | result |
//! |---|---|---|
//! | find room for owed slots | `owed.rs` | an `OwedOffer` for each agent |
//! | let services and short tasks pass holds | `backfill.rs` | a `Pass` for each claim |
//! | find an offer that meets a claim | `fit.rs` | an agent with resources |
//! | count the holds that still wait as used | `booking.rs` | a `HoldBooking` for each hold |
//!
//! A hold is booked only for the duration of a plan or a query, so the permanent accounting always equals
//! that of the state.

mod applicants;
pub(crate) mod backfill;
pub(crate) mod booking;
mod choice;
pub(crate) mod fit;
pub(crate) mod forecast;
pub(crate) mod owed;
pub(crate) mod review;
mod search;
