//! The operator API, `/api/v1`. Checks requests in the same order as Mesos.

use axum::{
    extract::Request,
    http::{StatusCode, header},
    response::{IntoResponse, Response},
};
use mesarch_http_server::node_api::request_parsing::{ErrorResponse, negotiate, refuse};
use mesarch_proto::mesos::v1::agent::{Call, call::Type};

use super::{
    request_parsing,
    sessions::{StreamType, attach_input, is_stream},
};
use crate::api::{
    context::HandlerContext,
    error::ApiError,
    operator::{self, NEEDS_RECORDIO, Reply},
    sessions,
};

pub(super) async fn handle(context: &HandlerContext, request: Request) -> Result<Response, ErrorResponse> {
    if is_stream(request.headers()) {
        return Ok(attach_input(context, request).await);
    }

    let (headers, call) = request_parsing::call::<Call>(context, request).await?;
    let kind = operator::kind(&call).map_err(ApiError::Invalid)?;

    // These two responses are streams of records, with their own rules for the header `Accept`.
    if kind == Type::AttachContainerOutput {
        let id = call.attach_container_output.unwrap_or_default().container_id;
        return Ok(StreamType::of(&headers)?.response(sessions::attach_output(context, &id).await?));
    }
    if kind == Type::LaunchNestedContainerSession {
        let call = call.launch_nested_container_session.unwrap_or_default();
        return Ok(StreamType::of(&headers)?.response(sessions::launch_session(context, call).await?));
    }

    let content_type = negotiate(&headers)?;
    if kind == Type::AttachContainerInput {
        return Err(refuse(StatusCode::UNSUPPORTED_MEDIA_TYPE, NEEDS_RECORDIO));
    }
    Ok(match operator::carry_out(context, call, kind, content_type).await? {
        Reply::Message(bytes) => ([(header::CONTENT_TYPE, content_type.as_str())], bytes).into_response(),
        Reply::Done => StatusCode::OK.into_response(),
        Reply::AlreadyLaunched => StatusCode::ACCEPTED.into_response(),
    })
}
