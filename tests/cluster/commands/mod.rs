//! The commands of `flotte` that are no node: `bench`, `dev`, `verify` and the import of Mosquitto's files.

mod bench;
mod dev;
mod import_mosquitto;
mod verify;
