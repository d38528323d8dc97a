package ibv

import "sync/atomic"

// Counts holds the number of open verbs objects of each type, for leak checks and metrics.
type Counts struct {
	Contexts, PDs, CQs, MRs, QPs, CMChannels, CMIDs int64
}

var live struct {
	contexts, pds, cqs, mrs, qps, cmChannels, cmIDs atomic.Int64
}

// Live returns the number of objects open in this process.
func Live() Counts {
	return Counts{
		Contexts:   live.contexts.Load(),
		PDs:        live.pds.Load(),
		CQs:        live.cqs.Load(),
		MRs:        live.mrs.Load(),
		QPs:        live.qps.Load(),
		CMChannels: live.cmChannels.Load(),
		CMIDs:      live.cmIDs.Load(),
	}
}
