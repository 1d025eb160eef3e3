//! Tests of the checker. It judges correct histories and histories with one fault each, and so do
//! checkers of other authors.

mod corrupt;
mod cross_check;
mod generate;
mod oracle;
mod stories;
