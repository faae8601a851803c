//! The commands that create and inspect a cell, and their configuration files.

mod admin;
mod config;
mod edited_input;
mod printed_commands;
mod reading;
mod several_cells;
