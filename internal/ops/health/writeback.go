package health

import (
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/dustin/go-humanize"
	"google.golang.org/protobuf/proto"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/objecturl"
	"github.com/kvd-io/kvd/internal/base/shellword"
	"github.com/kvd-io/kvd/internal/sdk/admin"
)

// overdueAge is the age at which a backlog is reported although no upload fails.
const overdueAge = time.Hour

// checkBacklogs reports the writable namespaces whose writes are not reaching their origins.
func (c *checker) checkBacklogs() {
	for _, b := range Backlogs(c.cluster) {
		c.report.Reasons = append(c.report.Reasons, CheckBacklog(c.withoutSilentHolders(b))...)
	}
	// Such a node answers as usual, but its copies do not count, and it may be refusing writes.
	for _, node := range shuttingDownNodes(c.cluster) {
		c.add(Degraded, NodeStopping, []uint64{node},
			fmt.Sprintf("node %d is stopping, and waits until no write depends on it; do not kill it", node))
	}
	if pairs := Pairs(c.cluster); pairs.GetTotal() > 0 && pairs.GetSameHost() == pairs.GetTotal() {
		c.add(Info, Placement, nil,
			"all nodes are on one host, so losing it loses every copy of the writes that await upload; "+
				"for more than a trial, run nodes on several hosts")
	}
}

// withoutSilentHolders returns b with the pieces counted as lacking copies whose holders have not
// answered this check. The namespace's leader takes seconds to notice that.
func (c *checker) withoutSilentHolders(b *kvdv1.Backlog) *kvdv1.Backlog {
	silent := func(id uint64) bool {
		return slices.ContainsFunc(c.cluster.Nodes, func(n admin.NodeReport) bool { return n.NodeID == id && n.Err != nil })
	}
	var lacking int64
	for _, g := range b.GetPieces().GetGroups() {
		if slices.ContainsFunc(g.GetHolders(), silent) {
			lacking += g.GetPieces()
		}
	}
	if lacking <= b.GetPieces().GetLackingCopies() {
		return b
	}
	b = proto.CloneOf(b)
	b.Pieces.LackingCopies = lacking
	return b
}

// Pairs describes the pairs of nodes that store the two copies of large written values. It returns
// nil if the report shows no writable namespace.
func Pairs(cluster admin.ClusterReport) *kvdv1.PairCounts {
	for _, n := range cluster.Nodes {
		if len(n.Backlogs) > 0 {
			return n.Status.GetPairs()
		}
	}
	return nil
}

// shuttingDownNodes returns the sorted IDs of the nodes that have told a leader that they are about to stop.
func shuttingDownNodes(cluster admin.ClusterReport) (nodes []uint64) {
	for _, b := range Backlogs(cluster) {
		nodes = append(nodes, b.GetShuttingDownNodes()...)
	}
	slices.Sort(nodes)
	return slices.Compact(nodes)
}

// namedClients is the number of fenced clients that a reason names.
const namedClients = 10

// checkFencedClients reports the connected clients whose saves fail until they are replaced.
func (c *checker) checkFencedClients() {
	var names []string
	for _, n := range c.cluster.Nodes {
		names = append(names, n.FencedClients...)
	}
	if len(names) == 0 {
		return
	}
	slices.Sort(names)
	names = slices.Compact(names)
	// Clients choose their names, so those are quoted.
	listed := fmt.Sprintf("%q", names[:min(len(names), namedClients)])
	if len(names) > namedClients {
		listed += " and others"
	}
	text := "these clients were opened before writes may have been lost, and can no longer write or flush: " + listed +
		"; restart their jobs from the last complete checkpoint, with new clients, mounts or kvd-s3"
	c.add(Degraded, FencedClients, nil, text)
}

// Backlogs returns the backlog of each writable namespace whose queue has a reachable leader.
func Backlogs(cluster admin.ClusterReport) (backlogs []*kvdv1.Backlog) {
	seen := map[string]bool{} // two nodes report a namespace while its leader changes
	for _, n := range cluster.Nodes {
		for _, b := range n.Backlogs {
			if !seen[b.GetNamespace()] {
				backlogs = append(backlogs, b)
			}
			seen[b.GetNamespace()] = true
		}
	}
	return backlogs
}

// An Upload says how far the bucket is behind the writers of one URL, and why.
type Upload struct {
	URL     string `json:"url"`
	Changes int64  `json:"changes"`
	Bytes   int64  `json:"bytes"`
	AgeMs   int64  `json:"age_ms"` // of the oldest change
	// State is "uploading", "deferred", "waiting", "retrying" or "blocked".
	State  string `json:"state"`
	Reason string `json:"reason,omitempty"`
}

// Uploads returns the URLs that have changes in some backlogs, the most urgent of each backlog first.
func Uploads(backlogs ...*kvdv1.Backlog) (uploads []Upload) {
	for _, b := range backlogs {
		for _, d := range b.GetDirectories() {
			u := Upload{URL: d.GetUrl(), Changes: d.GetChanges(), Bytes: d.GetBytes(), AgeMs: d.GetAgeMs()}
			u.State, u.Reason = uploadState(d)
			uploads = append(uploads, u)
		}
	}
	return uploads
}

func uploadState(d *kvdv1.DirectoryBacklog) (state, reason string) {
	var causes []string
	if d.GetWaitsFor() != "" {
		causes = append(causes, "behind a writer of "+d.GetWaitsFor())
	}
	if d.GetError() != nil {
		causes = append(causes, d.GetError().GetMessage())
	}
	reason = strings.Join(causes, ": ")
	switch {
	case d.GetBlocked():
		return "blocked", reason
	case d.GetError() != nil:
		return "retrying", reason
	case d.GetWaitsFor() != "":
		return "waiting", reason
	case d.GetDeferred():
		return "deferred", "only logs, which are uploaded at intervals"
	}
	return "uploading", ""
}

// CheckBacklog returns the reasons that concern one writable namespace, the most urgent first. They say
// nothing that a client of the namespace could not find out.
func CheckBacklog(b *kvdv1.Backlog) (reasons []Reason) {
	add := func(level Verdict, code Code, format string, args ...any) {
		reasons = append(reasons, Reason{Level: level, Code: code, Text: fmt.Sprintf(format, args...)})
	}
	name := b.GetNamespace()
	age := time.Duration(b.GetAgeMs()) * time.Millisecond
	state := fmt.Sprintf("the origin of %s lacks %d changes (%s), the oldest from %s ago",
		objecturl.Describe(name), b.GetChanges(), humanize.IBytes(uint64(b.GetBytes())), formatDuration(age))
	if b.GetWritersWaiting() {
		add(Degraded, WritersWaiting, "writers of %s are waiting, because %s: %s",
			objecturl.Describe(name), WaitCause(b), waitAdvice(b))
	}
	switch reason := b.GetError().GetDetail().GetReason(); {
	case reason == kvdv1.ErrorDetail_REASON_VALUE_LOST:
		add(Degraded, ValueLost, "%s", b.GetError().GetMessage())
	case b.GetLostChanges() > 0:
		add(Degraded, ValueLost, "%s has lost %s, and holds back others; kvctl -n %s flush names them "+
			"once the earlier changes are uploaded",
			objecturl.Describe(name), count(uint64(b.GetLostChanges()), "write"), shellword.Quote(name))
	case reason == kvdv1.ErrorDetail_REASON_ORIGIN_CONFLICT:
		add(Degraded, UploadConflict, "%s: %s", state, b.GetError().GetMessage())
	case b.GetBlocked():
		add(Degraded, UploadBlocked, "%s: %s", state, b.GetError().GetMessage())
	case age >= overdueAge:
		add(Degraded, UploadOverdue, "%s; kvctl -n %s flush shows the progress", state, shellword.Quote(name))
	}
	reasons = append(reasons, otherBlockedDirectories(b)...)
	if lacking := b.GetPieces().GetLackingCopies(); lacking > 0 && b.GetLostChanges() == 0 {
		add(Degraded, LackingCopies, "%s has too few copies of %s that its origin does not have yet; "+
			"stop no other node until they are uploaded or copied, which needs a holder and a node with free disk space",
			objecturl.Describe(name), count(uint64(lacking), "piece"))
	}
	if b.GetLoss() != nil {
		add(Degraded, PossibleLoss, "%s", b.GetLoss().GetMessage())
	}
	atLimit := b.GetChanges() > 0 && b.GetBytes() >= b.GetLimitBytes()
	if atLimit && !b.GetWritersWaiting() && !b.GetBlocked() {
		add(Info, WritersWaiting, "%s, so new writes would wait; to absorb larger bursts, "+
			"run kvctl namespace set %s --dirty-limit SIZE", state, shellword.Quote(name))
	}
	return reasons
}

// namedDirectories is the number of further blocked directories that a backlog's reasons name.
const namedDirectories = 10

// otherBlockedDirectories returns a reason for each directory that is blocked by another error than the
// backlog's own, which is only the first. It leaves out outages and losses, which concern the whole backlog.
func otherBlockedDirectories(b *kvdv1.Backlog) (reasons []Reason) {
	named := map[string]bool{}
	if b.GetBlocked() && b.GetLostChanges() == 0 {
		named[b.GetError().GetMessage()] = true
	}
	for _, d := range b.GetDirectories() {
		message := d.GetError().GetMessage()
		if !d.GetBlocked() || named[message] || len(reasons) == namedDirectories {
			continue
		}
		named[message] = true
		code := UploadBlocked
		switch d.GetError().GetDetail().GetReason() {
		case kvdv1.ErrorDetail_REASON_ORIGIN_UNAVAILABLE, kvdv1.ErrorDetail_REASON_VALUE_LOST:
			continue
		case kvdv1.ErrorDetail_REASON_ORIGIN_CONFLICT:
			code = UploadConflict
		}
		text := fmt.Sprintf("the uploads of %s are blocked: %s", d.GetUrl(), message)
		reasons = append(reasons, Reason{Level: Degraded, Code: code, Text: text})
	}
	return reasons
}

// PiecesWithout returns the writable namespaces that would have no copy of a dirty piece if the given node
// stopped now, or of a piece of an unfinished write. It counts nodes that are shutting down as down, and like
// QuorumWithout also those in a leaders-only drain. It includes those whose leaders have not looked
// at their pieces yet.
func PiecesWithout(cluster admin.ClusterReport, node uint64) (namespaces []string) {
	stops := stoppingNodes(cluster, node)
	stays := func(id uint64) bool {
		answers := func(n admin.NodeReport) bool { return n.NodeID == id && n.Err == nil }
		return !stops[id] && slices.ContainsFunc(cluster.Nodes, answers)
	}
	isLast := func(g *kvdv1.DirtyPieces_Group) bool {
		return slices.Contains(g.GetHolders(), node) && !slices.ContainsFunc(g.GetHolders(), stays)
	}
	for _, b := range Backlogs(cluster) {
		unknown := b.GetChanges() > 0 && b.GetPieces() == nil
		if unknown || slices.ContainsFunc(b.GetPieces().GetGroups(), isLast) {
			namespaces = append(namespaces, b.GetNamespace())
		}
	}
	slices.Sort(namespaces)
	return namespaces
}

// WaitCause says why the writers of a namespace wait, as a clause that can follow "because".
func WaitCause(b *kvdv1.Backlog) string {
	switch {
	case filledByOpenBlobs(b):
		return "unfinished writes take all the room"
	case b.GetBlocked():
		return "uploads are blocked"
	}
	return "the origin is not keeping up"
}

// waitAdvice says what takes the room that writers wait for, and how to make more.
func waitAdvice(b *kvdv1.Backlog) string {
	open := humanize.IBytes(uint64(b.GetOpenBytes()))
	if filledByOpenBlobs(b) {
		return fmt.Sprintf("open files and multipart blobs hold %s; finish or abort them, or run "+
			"kvctl namespace set %s --storage-quota SIZE (--dirty-limit SIZE if they have not reached a quota)",
			open, shellword.Quote(b.GetNamespace()))
	}
	return fmt.Sprintf("%s await upload and %s are being written, with a dirty limit of %s; to absorb more, "+
		"run kvctl namespace set %s --dirty-limit SIZE, and raise any lower --storage-quota",
		humanize.IBytes(uint64(b.GetBytes())), open, humanize.IBytes(uint64(b.GetLimitBytes())),
		shellword.Quote(b.GetNamespace()))
}

// filledByOpenBlobs reports whether waiting writers have reached the hard limit, mostly because of open
// blobs. Those count for at most half of the dirty limit, so a shorter queue cannot have reached that.
func filledByOpenBlobs(b *kvdv1.Backlog) bool {
	return b.GetBytes() < b.GetLimitBytes()/2 && b.GetOpenBytes() > b.GetBytes()
}
