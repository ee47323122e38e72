//! The transports of MQTT listeners: TLS, WebSocket, Unix sockets and proxies.

mod chains;
mod old_devices;
pub mod openssl;
pub mod proxies;
mod sockets;
pub mod tls;
mod tls_resumption;
mod websocket;
