package health

import (
	"cmp"
	"slices"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
)

// A Save says when the writers of one URL last saved, and when the bucket last had all their writes.
type Save struct {
	URL   string `json:"url"`
	AgeMs int64  `json:"age_ms"` // of the newest write other than a log
	// Bucket is "complete" if it has all writes now, and "behind" if some await upload. It is "unknown" if
	// none do but the namespace may have lost writes.
	Bucket   string `json:"bucket"`
	BehindMs int64  `json:"behind_ms"` // since the bucket last had all writes, if it is behind
}

// Saves returns the URLs in some backlogs that have been saved to, the newest first.
func Saves(backlogs ...*kvdv1.Backlog) (saves []Save) {
	for _, b := range backlogs {
		for _, d := range b.GetSaves() {
			s := Save{URL: d.GetUrl(), AgeMs: d.GetAgeMs(), Bucket: "complete", BehindMs: d.GetBehindMs()}
			if d.BehindMs != nil {
				s.Bucket = "behind"
			} else if b.GetLoss() != nil {
				s.Bucket = "unknown"
			}
			saves = append(saves, s)
		}
	}
	slices.SortStableFunc(saves, func(a, b Save) int { return cmp.Compare(a.AgeMs, b.AgeMs) })
	return saves
}
