package admin

import (
	"context"

	"google.golang.org/protobuf/proto"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/internal/conn"
)

// Timelines holds the [client.Timeline] of each namespace at one time. It lets a program that serves
// running jobs open a namespace only on demand, and yet be fenced as if it had opened it at that time.
type Timelines struct {
	existing map[string]client.Timeline // empty for a namespace that does not write to an origin
	initial  client.Timeline
}

// Of returns the value for client.Config.Timeline. It takes a namespace that the token could not see for
// one that was created later. For the zero Timelines, it returns "".
func (t Timelines) Of(namespace string) client.Timeline {
	if timeline, ok := t.existing[namespace]; ok {
		return timeline
	}
	return t.initial
}

// Timelines returns the current timelines. It fails if a writable namespace has no quorum.
func (a *Client) Timelines(ctx context.Context) (Timelines, error) {
	ctx, cancel := a.withDeadline(ctx)
	defer cancel()
	namespaces, err := a.Namespaces(ctx)
	if err != nil {
		return Timelines{}, err
	}
	var initial *kvdv1.Timeline
	err = a.callMeta(ctx, "get the timeline", func(ctx context.Context, r *conn.Remote) error {
		status, err := r.Cluster.Status(ctx, &kvdv1.StatusRequest{})
		initial = status.GetTimeline()
		if err == nil && initial == nil {
			return conn.FromDetail(r.Addr, nil, "the node is starting")
		}
		return conn.FromRPC(r.Addr, err)
	})
	if err != nil {
		return Timelines{}, err
	}
	timelines := Timelines{existing: map[string]client.Timeline{}, initial: conn.FormatTimeline(initial)}
	for _, ns := range namespaces {
		if !ns.Writable {
			timelines.existing[ns.Name] = ""
			continue
		}
		b, err := a.backlog(ctx, ns)
		if err != nil {
			return Timelines{}, err
		}
		timeline := proto.CloneOf(initial)
		timeline.LastRollback = b.GetLastRollback()
		timelines.existing[ns.Name] = conn.FormatTimeline(timeline)
	}
	return timelines, nil
}
