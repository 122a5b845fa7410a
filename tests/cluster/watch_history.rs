//! Replicas built from a snapshot keep the change history.
