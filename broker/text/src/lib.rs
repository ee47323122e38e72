//! Text that comes from outside: files as people save them, and text from clients that must be shown safely.

pub mod json;
pub mod text_file;
pub mod toml_hints;
pub mod visible;
