//! Debug and trace events that stay in every build.
//!
//! The binary compiles out `tracing`'s levels below INFO, because openraft's spans cost a twentieth of a commit even when
//! they are filtered. That limit is global, so PolyFS logs at those levels through these macros, which ignore it. A
//! disabled event costs one atomic load.

#![no_std]

#[cfg(test)]
mod tests;

#[doc(hidden)]
pub use tracing;
use tracing::callsite::{Callsite, DefaultCallsite};
use tracing::level_filters::LevelFilter;

/// Logs an event at level DEBUG. It takes an optional `name:`, and then fields and a message as `tracing::info!` does.
#[macro_export]
macro_rules! debug {
    ($($event:tt)+) => { $crate::event!(DEBUG, $($event)+) };
}

/// Like [`debug!`], at level TRACE.
#[macro_export]
macro_rules! trace {
    ($($event:tt)+) => { $crate::event!(TRACE, $($event)+) };
}

/// Whether this module's events at a level are logged: `enabled!(TRACE)`.
#[macro_export]
macro_rules! enabled {
    ($level:ident) => {
        $crate::enabled_callsite!($level, HINT, "enabled",).is_some()
    };
}

#[doc(hidden)]
#[macro_export]
macro_rules! event {
    ($level:ident, name: $name:expr, $($fields:tt)+) => {
        if let Some(metadata) = $crate::enabled_callsite!($level, EVENT, $name, $($fields)+) {
            $crate::tracing::Event::dispatch(
                metadata,
                &$crate::tracing::valueset_all!(metadata.fields(), $($fields)+),
            );
        }
    };
    ($level:ident, $($fields:tt)+) => {
        $crate::event!($level, name: concat!("event ", file!(), ":", line!()), $($fields)+)
    };
}

#[doc(hidden)]
#[macro_export]
macro_rules! enabled_callsite {
    ($level:ident, $kind:ident, $name:expr, $($fields:tt)*) => {{
        // `callsite2!` refers to the static by this name.
        static __CALLSITE: $crate::tracing::callsite::DefaultCallsite = $crate::tracing::callsite2! {
            name: $name,
            kind: $crate::tracing::metadata::Kind::$kind,
            target: module_path!(),
            level: $crate::tracing::Level::$level,
            fields: $($fields)*
        };
        $crate::metadata_if_enabled($crate::tracing::Level::$level, &__CALLSITE)
    }};
}

#[doc(hidden)]
#[inline]
pub fn metadata_if_enabled(
    level: tracing::Level,
    callsite: &'static DefaultCallsite,
) -> Option<&'static tracing::Metadata<'static>> {
    (level <= LevelFilter::current() && passes_filter(callsite)).then(|| callsite.metadata())
}

fn passes_filter(callsite: &'static DefaultCallsite) -> bool {
    let interest = callsite.interest();
    if interest.is_sometimes() {
        return tracing::dispatcher::get_default(|log| log.enabled(callsite.metadata()));
    }
    interest.is_always()
}
