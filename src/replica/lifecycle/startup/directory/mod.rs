//! Names, reads and replaces the files of a data directory. The log and the snapshots within it
//! belong to `storage`.
//!
//! | file | what it does |
//! |---|---|
//! | `files` | defines the file operations, which the server and the simulator each implement |
//! | `layout` | names the marker files and the folders, and defines their contents |
//! | `state` | scans the directory, and classifies its state |
//! | `foreign_data` | recognizes the data of other programs |
//! | `switch` | moves a member's files into quarantine, and staged files into their place |

pub(super) mod files;
pub(super) mod foreign_data;
pub(super) mod layout;
pub(super) mod state;
pub(super) mod switch;
