//! Replicas that hold different records are found and taken out of service.
