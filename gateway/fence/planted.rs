//! Lists where this crate plants the bugs of `lockd_protocol::planted`. The crate `planted` reads
//! it.

AdmitBeforeDrained in Admission::answered { Step::Evict } => { Step::Admitted }

NoReseed in Admission::next { Step::DrawToken } => { Step::SetHorizon(era, Token(0)) }
