//! Plans as transcripts.
