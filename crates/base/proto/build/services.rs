//! Generates a client, a trait and a server for each gRPC service. `src/grpc/mod.rs` explains why tonic's
//! generator is not used.

use std::fmt::{self, Write};

use heck::ToSnakeCase;
use prost_build::{Method, Service, ServiceGenerator};

pub(crate) struct Generator;

impl ServiceGenerator for Generator {
    fn generate(&mut self, service: Service, out: &mut String) {
        client_module(&service, out).expect("writing to a String cannot fail");
        server_module(&service, out).expect("writing to a String cannot fail");
    }
}

fn client_module(service: &Service, out: &mut String) -> fmt::Result {
    let module = service.name.to_snake_case();
    let client = format!("{}Client", service.name);
    writeln!(out, "pub mod {module}_client {{\nuse tonic::{{Response, Status}};\nuse crate::grpc;")?;

    service.comments.append_with_indent(0, out);
    writeln!(
        out,
        "#[derive(Clone, Debug)]
pub struct {client}<T>(tonic::client::Grpc<T>);

impl<T: grpc::Transport> {client}<T> {{
    pub fn new(transport: T) -> Self {{
        Self(tonic::client::Grpc::new(transport))
    }}
    /// Limits the size of a response message, in bytes. The default is 4 MiB.
    #[must_use]
    pub fn max_decoding_message_size(self, limit: usize) -> Self {{
        Self(self.0.max_decoding_message_size(limit))
    }}
    /// Limits the size of a request message, in bytes. By default, there is no limit.
    #[must_use]
    pub fn max_encoding_message_size(self, limit: usize) -> Self {{
        Self(self.0.max_encoding_message_size(limit))
    }}"
    )?;

    for method in &service.methods {
        client_method(service, method, out)?;
    }
    writeln!(out, "}}\n}}")
}

fn client_method(service: &Service, method: &Method, out: &mut String) -> fmt::Result {
    let Method { name, input_type, output_type, .. } = method;
    let path = format!("/{}/{}", full_name(service), method.proto_name);
    let kind = kind(method);
    let (request_type, into_request) = if method.client_streaming {
        (format!("IntoStreamingRequest<Message = super::{input_type}>"), "into_streaming_request")
    } else {
        (format!("IntoRequest<super::{input_type}>"), "into_request")
    };
    let response_type = received_type(output_type, method.server_streaming);

    method.comments.append_with_indent(1, out);
    writeln!(
        out,
        "    pub async fn {name}(&mut self, request: impl tonic::{request_type})
        -> Result<Response<{response_type}>, Status> {{
        grpc::client::{kind}(&mut self.0, {path:?}, request.{into_request}()).await
    }}"
    )
}

fn server_module(service: &Service, out: &mut String) -> fmt::Result {
    let name = &service.name;
    writeln!(out, "pub mod {}_server {{", name.to_snake_case())?;
    writeln!(out, "use tonic::{{Request, Response, Status}};\nuse crate::grpc;")?;
    writeln!(out, "/// The full name of the service.")?;
    writeln!(out, "pub const SERVICE_NAME: &str = {:?};", full_name(service))?;

    service.comments.append_with_indent(0, out);
    writeln!(out, "pub trait {name}: Send + Sync + 'static {{")?;
    for method in &service.methods {
        trait_method(method, out)?;
    }
    writeln!(out, "}}")?;

    writeln!(
        out,
        "/// Creates a server that passes each call to `service`.
pub fn server(service: impl {name}) -> grpc::Server {{
    let service = std::sync::Arc::new(service);
    grpc::Server::new(SERVICE_NAME, move |method, call| {{
        let service = service.clone();
        match method {{"
    )?;
    for method in &service.methods {
        let handler = format!("move |request| async move {{ service.{}(request).await }}", method.name);
        writeln!(out, "            {:?} => call.{}({handler}),", method.proto_name, kind(method))?;
    }
    writeln!(out, "            _ => call.unimplemented(),\n        }}\n    }})\n}}\n}}")
}

fn trait_method(method: &Method, out: &mut String) -> fmt::Result {
    let Method { name, input_type, output_type, .. } = method;
    let request_type = received_type(input_type, method.client_streaming);
    let response_type = if method.server_streaming {
        format!("grpc::Outgoing<super::{output_type}>")
    } else {
        format!("super::{output_type}")
    };

    method.comments.append_with_indent(1, out);
    writeln!(
        out,
        "    fn {name}(&self, request: Request<{request_type}>)
        -> impl Future<Output = Result<Response<{response_type}>, Status>> + Send;"
    )
}

/// Returns the type in which one message, or a stream of them, arrives.
fn received_type(message: &str, is_stream: bool) -> String {
    if is_stream { format!("tonic::Streaming<super::{message}>") } else { format!("super::{message}") }
}

/// Returns the name of the function that sends or answers a call of this kind.
fn kind(method: &Method) -> &'static str {
    match (method.client_streaming, method.server_streaming) {
        (false, false) => "unary",
        (false, true) => "server_streaming",
        (true, false) => "client_streaming",
        (true, true) => "streaming",
    }
}

fn full_name(service: &Service) -> String {
    format!("{}.{}", service.package, service.proto_name)
}
