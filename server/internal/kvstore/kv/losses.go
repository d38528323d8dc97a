package kv

import (
	"fmt"
	"strconv"
	"strings"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/objecturl"
	"github.com/kvd-io/kvd/internal/base/shellword"
	"github.com/kvd-io/kvd/server/internal/kvstore/fsm"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
)

// namedKeys is the number of lost keys that an error names.
const namedKeys = 5

// checkLosses returns a status error if a client with the given timeline may not make the change c,
// because writes were lost or may have been. c is as for WriteBack.CheckLoss.
func (s *Service) checkLosses(ns *kvdv1.NamespaceInfo, timeline *kvdv1.Timeline, c *kvdv1.Change) error {
	if err := s.cfg.Permits.CheckTimeline(timeline); err != nil {
		return err
	}
	if timeline.GetGateway() && ns.GetPossibleLoss() != "" {
		return PossibleLossError(ns)
	}
	if err := s.checkDiscarded(ns, requestedChange{c, timeline}); err != nil {
		return err
	}
	return s.cfg.WriteBack.CheckLoss(ns.GetId(), c)
}

// A requestedChange is an fsm.TimelineWrite that has no log entry yet.
type requestedChange struct {
	*kvdv1.Change
	*kvdv1.Timeline
}

// checkDiscarded returns a status error if this node's replica has a loss that forbids w. The state
// machine decides that for good. This check keeps a client from sending a large value or waiting for
// room first, and explains the state machine's refusal.
func (s *Service) checkDiscarded(ns *kvdv1.NamespaceInfo, w fsm.TimelineWrite) error {
	r := s.replicas.Get(s.ShardOf(w.GetKey()))
	if r == nil || r.ServedTerm() == 0 {
		return nil // a follower may not know that a loss was acknowledged
	}
	losses, _ := r.Queue(ns.GetId()).Losses() // a failure to read is left to the state machine
	if w.GetGateway() {
		return DiscardedError(ns, losses.Forbidding(w))
	}
	return FencedError(ns, losses.Forbidding(w))
}

// FencedError returns the status error for a client that was opened before the given losses, or nil
// if there are none.
func FencedError(ns *kvdv1.NamespaceInfo, losses []*kvdv1.Loss) error {
	if len(losses) == 0 {
		return nil
	}
	return rpcerr.Fenced("a rollback discarded the changes of " + NameLosses(ns.GetOrigin(), losses))
}

// DiscardedError returns the status error that reports unresolved losses, or nil if there are none.
func DiscardedError(ns *kvdv1.NamespaceInfo, losses []*kvdv1.Loss) error {
	if len(losses) == 0 {
		return nil
	}
	return rpcerr.New(kvdv1.ErrorDetail_REASON_POSSIBLE_LOSS,
		"a rollback has discarded the changes of %s; stop any job that was writing there at the time, "+
			"and then run %s --acknowledge", NameLosses(ns.GetOrigin(), losses), ResolveLossesCommand(ns.GetOrigin(), losses))
}

// PossibleLossError returns a status error if a namespace may have lost unknown writes, and nobody
// has acknowledged that.
func PossibleLossError(ns *kvdv1.NamespaceInfo) error {
	if ns.GetPossibleLoss() == "" {
		return nil
	}
	return rpcerr.New(kvdv1.ErrorDetail_REASON_POSSIBLE_LOSS,
		"writes that %s did not have yet may have been lost in %s; check that it has the files that you need, "+
			"and then run kvctl resolve %s --acknowledge", ns.GetOrigin(), ns.GetPossibleLoss(), shellword.Quote(ns.GetOrigin()))
}

// NameLosses lists the first few keys of some losses in the origin with the given URL, for a message.
func NameLosses(origin string, losses []*kvdv1.Loss) string {
	var names []string
	for _, loss := range losses[:min(len(losses), namedKeys)] {
		names = append(names, strconv.Quote(string(loss.GetKey())))
	}
	list := strings.Join(names, ", ")
	if more := 1 + fsm.Summarize(losses).GetOtherKeys() - int64(len(names)); more > 0 {
		list += fmt.Sprintf(" and %d more", more)
	}
	return list + " in " + origin
}

// ResolveLossesCommand returns the start of a command that applies to all of the given losses.
func ResolveLossesCommand(origin string, losses []*kvdv1.Loss) string {
	return "kvctl resolve " + shellword.Quote(LossesURL(origin, losses))
}

// LossesURL returns the URL of the directory that the writers of the given losses have declared or, if
// they declared none, of the closest one that contains the keys.
func LossesURL(origin string, losses []*kvdv1.Loss) string {
	summary := fsm.Summarize(losses)
	url := origin + string(summary.GetDirectory())
	if parent := origin + string(summary.GetParent()); url == origin && isDirectoryURL(parent) {
		url = parent
	}
	return url
}

// ResolveKeyCommand returns the command that applies a flag such as --discard to one key.
func ResolveKeyCommand(origin, key, flag string) string {
	if isDirectoryURL(origin + key + "/") {
		return fmt.Sprintf("kvctl resolve %s %s", shellword.Quote(origin+key), flag)
	}
	return fmt.Sprintf("kvctl -n %s resolve %s -- %s", shellword.Quote(origin), flag, shellword.Quote(key))
}

// isDirectoryURL reports whether url is canonical. Not every key has a URL: a question mark, for
// example, would begin its parameters.
func isDirectoryURL(url string) bool {
	canonical, err := objecturl.ParseDir(url)
	return err == nil && canonical == url
}
