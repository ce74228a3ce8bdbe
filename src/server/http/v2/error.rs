//! Error bodies in the form of InfluxDB 2.

use serde::Serialize;

use crate::error::ApiError;

/// The error of a write can take a megabyte, which `message` should not double.
const MESSAGE_BYTES_MAX: usize = 16 << 10;

#[derive(Serialize)]
struct ErrorBody<'a> {
    code: &'static str,
    message: &'a str,
    /// The only member that InfluxDB 1.8 sends.
    error: &'a str,
}

pub(crate) fn error_body(error: &ApiError) -> Vec<u8> {
    let code = match error.status {
        401 => "unauthorized",
        403 => "forbidden",
        404 => "not found",
        413 => "request too large",
        415 => "unsupported media type",
        422 => "conflict",
        503 => "unavailable",
        500.. => "internal error",
        _ => "invalid",
    };
    let message = &error.text[..error.text.floor_char_boundary(MESSAGE_BYTES_MAX)];
    let body = ErrorBody { code, message, error: &error.text };
    let mut bytes = serde_json::to_vec(&body).expect("strings can be serialized");
    bytes.push(b'\n');
    bytes
}
