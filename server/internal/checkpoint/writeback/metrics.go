package writeback

import "github.com/prometheus/client_golang/prometheus"

func newDesc(name, help string, labels ...string) *prometheus.Desc {
	return prometheus.NewDesc(name, help+" One node reports it.", append([]string{"namespace"}, labels...), nil)
}

var (
	dirtyBytes   = newDesc("kvd_writeback_dirty_bytes", "Size of the writes that the origin does not have yet.")
	dirtyChanges = newDesc("kvd_writeback_dirty_changes", "Writes and deletes that the origin does not have yet.")
	dirtyLimit   = newDesc("kvd_writeback_dirty_limit_bytes", "Dirty bytes at which writes wait for the origin.")
	oldestAge    = newDesc("kvd_writeback_oldest_age_seconds",
		"Age of the oldest write or delete that the origin does not have yet.")
	replaced = newDesc("kvd_writeback_replaced_objects_total",
		"Objects of other programs that were overwritten or deleted in the origin.")
	blocked = newDesc("kvd_writeback_blocked",
		"1 while a write or delete fails in the origin, by reason: conflict, denied, full, lost, unavailable or other.",
		"reason")

	openBytes      = newDesc("kvd_writeback_open_bytes", "Room reserved by unfinished writes and multipart blobs.")
	writersWaiting = newDesc("kvd_writeback_writers_waiting", "1 while writes wait at the dirty limit.")
	possibleLoss   = newDesc("kvd_writeback_possible_loss", "1 while a loss of writes awaits acknowledgment.")
	lackingCopies  = newDesc("kvd_writeback_pieces_lacking_copies",
		"Pieces that the origin does not have yet, and that have too few copies on nodes that answer.")
)

// Describe implements prometheus.Collector.
func (s *Service) Describe(ch chan<- *prometheus.Desc) {
	for _, d := range []*prometheus.Desc{dirtyBytes, dirtyChanges, dirtyLimit, oldestAge, replaced, blocked} {
		ch <- d
	}
	ch <- openBytes
	ch <- writersWaiting
	ch <- possibleLoss
	ch <- lackingCopies
}

// Collect implements prometheus.Collector.
func (s *Service) Collect(ch chan<- prometheus.Metric) {
	// The scrape counts as a request, so that shutdown does not close the storage engine while the
	// scrape reads it.
	if !s.cfg.Life.Ready() || !s.cfg.Life.Requests.Enter() {
		return
	}
	defer s.cfg.Life.Requests.Leave()
	for _, ns := range s.cfg.Namespaces.List() {
		b := s.LedBacklog(ns)
		if b == nil {
			continue
		}
		gauge := func(d *prometheus.Desc, value float64, labels ...string) {
			ch <- prometheus.MustNewConstMetric(d, prometheus.GaugeValue, value, append([]string{ns.GetName()}, labels...)...)
		}
		gauge(dirtyBytes, float64(b.Bytes))
		gauge(dirtyChanges, float64(b.Changes))
		gauge(dirtyLimit, float64(b.LimitBytes))
		gauge(oldestAge, float64(b.AgeMs)/1000)
		ch <- prometheus.MustNewConstMetric(replaced, prometheus.CounterValue,
			float64(b.Replacements.GetObjects()), ns.GetName())
		gauge(openBytes, float64(b.OpenBytes))
		gauge(lackingCopies, float64(b.Pieces.GetLackingCopies()))
		if b.WritersWaiting {
			gauge(writersWaiting, 1)
		}
		if b.Loss != nil {
			gauge(possibleLoss, 1)
		}
		if b.Error != nil {
			gauge(blocked, 1, blockedReason(b.Error))
		}
	}
}
