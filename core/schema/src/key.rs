//! The keys of region state, as released. PolyFS itself uses `records::key`, which has every kind and describes the layouts.

mod compat;

pub use self::compat::{
    Kind, OPEN_TAIL_KIND, TAIL_CLEARS_KIND, TAIL_END_KIND, all_of, change_log, chunk, is_old_of,
    kind_in, of_inode,
};
#[doc(inline)]
pub use crate::records::key::{
    OLD_KIND_OFFSET, admitted, base, blocks, carried_out, change, chunk_name, clock,
    cookie_of_entry, counter, descriptor, dir_lease, entry, era, fences, fragment, garbage,
    import_seal, intent, last_split, last_tail_clear, number, old_chunk, open_tail, place_of,
    prefix, run, seal_counters, session, slot, tail_clears, tail_end, time_of_change, txn, writing,
    xattr,
};
