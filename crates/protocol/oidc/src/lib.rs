//! The client side of OpenID Connect. A provider signs a JWT about a person or a CI job, and a master
//! exchanges that JWT for a token of the cluster. This crate obtains and checks the JWT; it knows nothing of
//! the token.
//!
//! - [`Jwt`] and [`Claims`]: a JWT before and after its checks
//! - [`rules`]: the rules that a JWT matches, and the name of its user
//! - [`Provider`]: the endpoints and keys of one issuer, and the device flow of the command line
//! - [`CodeFlow`]: the sign-in of one browser
//!
//! # Invariants
//!
//! - Only [`Provider`] does I/O. Each of its requests has a deadline and a size limit, and follows no
//!   redirect.
//! - A JWT never selects a URL or a key of its own. No number of JWTs causes more than one fetch of keys in
//!   ten seconds.
//! - Every flow uses PKCE, also with a client secret.
//! - A proxy carries only TLS, so it can neither read codes nor replace keys.

mod code_flow;
mod http_client;
mod jwt;
mod provider;
pub mod rules;
mod signature;

pub use code_flow::{CallbackError, CodeFlow};
pub use http_client::{ProviderError, check_url};
pub use jwt::{Claims, Jwt, Keys, Refusal};
pub use provider::{DeviceCode, Provider, VerifyError};
