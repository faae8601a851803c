//! Counts work for the scaling tests, which cannot rely on a clock. Other builds count nothing.
//!
//! The containers of holds, queues and acquisitions count each item that they return or move. So a
//! new scan of one of them is counted without a call here.

#[cfg(test)]
thread_local! {
    pub(super) static COUNTED: std::cell::Cell<usize> = const { std::cell::Cell::new(0) };
}

#[inline(always)]
pub(super) fn count(_steps: usize) {
    #[cfg(test)]
    COUNTED.set(COUNTED.get() + _steps);
}
