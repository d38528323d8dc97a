package status

import (
	"cmp"
	"slices"
	"strconv"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
)

// maxRanksPerJob limits the ranks that the page lists for one job.
const maxRanksPerJob = 8

// waitingShare is the share of its time from which a training loop counts as waiting for data.
const waitingShare = 0.05

// rankView describes one rank of a training job: its training loop and its data loader's workers.
type rankView struct {
	Job       string  `json:"job"`
	Rank      int     `json:"rank"`
	Namespace string  `json:"namespace"`
	Samples   float64 `json:"samples"` // per second
	// LoopWait is the share of the loop's time that is spent waiting for a batch, if LoopMeasured.
	LoopWait     float64 `json:"loopWait"`
	LoopMeasured bool    `json:"loopMeasured"`
	// Wait and Transform are the shares of the workers' time that is spent waiting for kvd and in the
	// dataset's transform. In the rest, the workers are ahead of the training loop or collate batches.
	Wait      float64 `json:"wait"`
	Transform float64 `json:"transform"`
	Blocked   float64 `json:"blocked"` // age of the oldest unfinished read, in seconds

	other, loopOther float64
}

// A rankState says whether a rank gets its data in time. A greater one is more urgent.
type rankState int

const (
	rankFed rankState = iota
	rankUnmeasured
	rankWaiting
	rankBlocked
)

// state lets only the loop's own wait decide. Workers run ahead of the loop, so they can be busy, or
// even blocked, without delaying it.
func (r *rankView) state() rankState {
	switch {
	case r.LoopMeasured && r.LoopWait < waitingShare:
		return rankFed
	case r.Blocked >= blockedRead:
		return rankBlocked
	case r.LoopMeasured:
		return rankWaiting
	}
	return rankUnmeasured
}

func (r *rankView) add(s *kvdv1.Series) {
	switch s.GetName() {
	case "kvd_loader_samples_total":
		r.Samples += current(s)
	case "kvd_loader_blocked_seconds":
		r.Blocked = max(r.Blocked, current(s))
	case "kvd_loader_loop_seconds_total":
		if s.GetLabels()["phase"] == "wait" {
			r.LoopWait += current(s)
		} else {
			r.loopOther += current(s)
		}
	case "kvd_loader_seconds_total":
		switch s.GetLabels()["phase"] {
		case "wait":
			r.Wait += current(s)
		case "transform":
			r.Transform += current(s)
		default:
			r.other += current(s)
		}
	}
}

// jobView describes one training job's use of a namespace.
type jobView struct {
	// ranks is not empty, and starts with the rank that waits the most. Ranks wait for each
	// other at every step, so that one sets the pace of the job.
	ranks   []*rankView
	samples float64 // per second, for all ranks
}

// newJobViews returns the training jobs that have recently read a namespace, sorted by name.
func newJobViews(namespace string, nodes []*kvdv1.ActivityResponse) (jobs []*jobView) {
	ranks := newRankViews(namespace, nodes)
	slices.SortFunc(ranks, func(a, b *rankView) int {
		return cmp.Or(cmp.Compare(a.Job, b.Job), cmp.Compare(b.state(), a.state()),
			cmp.Compare(b.LoopWait, a.LoopWait), cmp.Compare(b.Wait, a.Wait), cmp.Compare(a.Rank, b.Rank))
	})
	for i, r := range ranks {
		if i == 0 || r.Job != ranks[i-1].Job {
			jobs = append(jobs, &jobView{})
		}
		job := jobs[len(jobs)-1]
		job.ranks = append(job.ranks, r)
		job.samples += r.Samples
	}
	return jobs
}

func newRankViews(namespace string, nodes []*kvdv1.ActivityResponse) (active []*rankView) {
	byID := map[[2]string]*rankView{}
	for _, node := range nodes {
		for _, s := range node.GetSeries() {
			labels := s.GetLabels()
			rank, err := strconv.Atoi(labels["rank"])
			if err != nil || labels["namespace"] != namespace {
				continue
			}
			id := [2]string{labels["training_job"], labels["rank"]}
			if byID[id] == nil {
				byID[id] = &rankView{Job: labels["training_job"], Rank: rank, Namespace: namespace}
			}
			byID[id].add(s)
		}
	}
	for _, r := range byID {
		if total := r.Wait + r.Transform + r.other; total > 0 {
			r.Wait /= total
			r.Transform /= total
		}
		if total := r.LoopWait + r.loopOther; total > 0 {
			r.LoopWait /= total
			r.LoopMeasured = true
		}
		if r.LoopMeasured || r.Wait+r.Transform+r.other > 0 {
			active = append(active, r)
		}
	}
	return active
}
