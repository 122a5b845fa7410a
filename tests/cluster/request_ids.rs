//! A request id stands for one write.
