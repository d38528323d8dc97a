package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"strconv"
	"strings"
	"time"

	"github.com/dustin/go-humanize"
	"github.com/spf13/cobra"

	"github.com/kvd-io/kvd/api/kvd"
	"github.com/kvd-io/kvd/internal/base/objecturl"
	"github.com/kvd-io/kvd/internal/sdk/core"
)

func newExplain(s *settings) *cobra.Command {
	return &cobra.Command{
		Use:   "explain URL | KEY",
		Short: "Show where a key is stored and how it is read",
		Long: `Get a key, then show its shard, its version and memory location on each replica, and the
transport chosen for each node. Keys that are not in memory are read over gRPC. Nodes do not
record per key whether it was evicted from memory or never loaded. Requires read permission.

In a cache namespace, also show which nodes own the object's chunks and whether a read would be
served from memory, disk or the bucket. No data is fetched.`,
		Example: `  kvctl explain model/step
  kvctl explain s3://bucket/imagenet/train/0001 -o json
  kvctl explain model/step --transport tcp`,
		Args: exactArgs("KEY"),
		RunE: func(cmd *cobra.Command, args []string) error {
			return s.withClient(cmd.Context(), func(ctx context.Context, c *core.Client) error {
				return s.explain(ctx, cmd, c, []byte(args[0]))
			})
		},
	}
}

type explainReplica struct {
	Node            uint64   `json:"node"`
	Address         string   `json:"address"`
	Leader          bool     `json:"leader"`
	Transport       string   `json:"transport"`
	TransportReason string   `json:"transport_reason"`
	Skipped         []string `json:"skipped_transports,omitempty"`
	Located         bool     `json:"location_known"`
	Stored          bool     `json:"stored"`
	Version         uint64   `json:"version,omitempty"`
	Size            uint64   `json:"value_bytes,omitempty"`
	Expires         string   `json:"expires,omitempty"`
	Resident        bool     `json:"resident"`
	Region          uint32   `json:"region,omitempty"`
	Offset          uint64   `json:"offset,omitempty"`
	Length          uint32   `json:"object_bytes,omitempty"`
	Class           uint32   `json:"class_bytes,omitempty"`
	LayoutGen       uint64   `json:"layout_gen,omitempty"`
	Applied         uint64   `json:"applied,omitempty"`
	Reason          string   `json:"reason,omitempty"`
	Detail          string   `json:"detail,omitempty"`
	Error           string   `json:"error,omitempty"`
}

type explainJSON struct {
	Namespace string           `json:"namespace"`
	Key       string           `json:"key"`
	KeyBase64 string           `json:"key_base64,omitempty"`
	Shard     uint32           `json:"shard"`
	Leader    uint64           `json:"leader"`
	Term      uint64           `json:"term"`
	ConfigID  uint64           `json:"config_id"`
	Voters    []uint64         `json:"voters"`
	Learners  []uint64         `json:"learners,omitempty"`
	Get       string           `json:"get"`
	Replicas  []explainReplica `json:"replicas"`

	Origin string          `json:"origin,omitempty"`
	Chunks *core.Residency `json:"chunks,omitempty"`
}

func (s *settings) explain(ctx context.Context, cmd *cobra.Command, c *core.Client, key []byte) error {
	// Capture the statistics of a single get before sending any other requests.
	_, err := c.Stat(ctx, key)
	if err != nil && !errors.Is(err, kvd.ErrNotFound) {
		return fmt.Errorf("explain %q: %w", key, err)
	}
	st := c.Stats()
	x, err := c.Explain(ctx, key)
	if err != nil {
		return fmt.Errorf("explain %q: %w", key, err)
	}
	j := explainJSON{
		Namespace: x.Namespace,
		Key:       keyJSON(string(key)),
		KeyBase64: keyBase64(key),
		Shard:     x.Shard,
		Leader:    x.Leader,
		Term:      x.Term,
		ConfigID:  x.ConfigID,
		Voters:    x.Voters,
		Learners:  x.Learners,
		Get:       describeGet(st),
		Replicas:  []explainReplica{},
	}
	j.Origin = c.Origin()
	if j.Origin != "" {
		switch r, err := c.Locate(ctx, key); {
		case err == nil:
			j.Chunks = &r
		case errors.Is(err, kvd.ErrInvalid):
			j.Origin = "" // the value was written to the namespace, and is still replicated
		case !errors.Is(err, kvd.ErrNotFound):
			return fmt.Errorf("explain %q: %w", key, err)
		}
	}
	for _, r := range x.Replicas {
		j.Replicas = append(j.Replicas, explainRow(r, x.Leader))
	}
	if s.output == "json" {
		return printJSON(cmd.OutOrStdout(), j)
	}
	return printExplained(cmd, key, j)
}

// describeGet summarizes the statistics of a single get.
func describeGet(st kvd.Stats) string {
	var parts []string
	for _, g := range st.Gets {
		parts = append(parts, "served via "+g.Transport)
	}
	for reason := range st.Fallbacks {
		parts = append(parts, "fell back to gRPC: "+reason)
	}
	parts = append(parts, fmt.Sprintf("%s, %s, %s, %s", plural(uint64(st.ObjectReads), "object READ"),
		plural(uint64(st.BucketReads), "index bucket READ"), plural(uint64(st.RecordReads), "control record READ"),
		plural(uint64(st.Queries), "server-side lookup")))
	return strings.Join(parts, ", ")
}

func explainRow(r core.ReplicaExplanation, leader uint64) explainReplica {
	row := explainReplica{
		Node:            r.NodeID,
		Address:         r.Address,
		Leader:          r.NodeID == leader,
		Transport:       r.Transport,
		TransportReason: r.Reason,
		Skipped:         r.Skipped,
		Located:         r.Located,
	}
	if r.Err != nil {
		row.Error = r.Err.Error()
		return row
	}
	n := r.Node
	row.Stored = n.GetStored()
	row.Version = n.GetVersion()
	row.Size = n.GetValueBytes()
	row.Class = n.GetClassBytes()
	row.LayoutGen = n.GetLayoutGen()
	row.Applied = n.GetReplica().GetApplied()
	row.Reason = n.GetReason()
	row.Detail = n.GetDetail()
	if ms := n.GetExpiresUnixMs(); ms != 0 {
		row.Expires = time.UnixMilli(ms).Format(time.RFC3339)
	}
	if l := n.GetLocation(); l != nil {
		row.Resident = true
		row.Region = l.GetRegion()
		row.Offset = l.GetOffset()
		row.Length = l.GetLength()
	}
	return row
}

func printExplained(cmd *cobra.Command, key []byte, j explainJSON) error {
	out := cmd.OutOrStdout()
	leader := "unknown"
	if j.Leader != 0 {
		leader = "node " + strconv.FormatUint(j.Leader, 10)
	}
	_, _ = fmt.Fprintf(out, "key %s in %s: shard %d, leader %s, term %d, voters %s, Raft configuration ID %d\n",
		printableKey(key), objecturl.Describe(j.Namespace), j.Shard, leader, j.Term, ids(j.Voters), j.ConfigID)
	printResidency(out, j.Origin, j.Chunks)
	_, _ = fmt.Fprintf(out, "get: %s\n", j.Get)
	for _, r := range j.Replicas {
		role := ""
		if r.Leader {
			role = " (leader)"
		}
		_, _ = fmt.Fprintf(out, "node %d%s at %s\n", r.Node, role, r.Address)
		if r.Error != "" {
			_, _ = fmt.Fprintf(out, "  unreachable: %s\n", r.Error)
			continue
		}
		if r.Stored {
			_, _ = fmt.Fprintf(out, "  store:     version %d, size %s%s\n",
				r.Version, humanize.IBytes(r.Size), expiryText(r.Expires))
		} else {
			_, _ = fmt.Fprintf(out, "  store:     %s\n", r.Detail)
		}
		switch {
		case r.Resident:
			_, _ = fmt.Fprintf(out, "  memory:    region %d, offset %d, object size %d, block size %d, layout generation %d\n",
				r.Region, r.Offset, r.Length, r.Class, r.LayoutGen)
			if r.Reason != "" {
				_, _ = fmt.Fprintf(out, "             %s: %s\n", r.Reason, r.Detail)
			}
		case r.Stored:
			_, _ = fmt.Fprintf(out, "  memory:    not resident: %s: %s\n", r.Reason, r.Detail)
		default:
			_, _ = fmt.Fprintf(out, "  memory:    absent\n")
		}
		_, _ = fmt.Fprintf(out, "  transport: %s: %s\n", r.Transport, r.TransportReason)
		for _, p := range r.Skipped {
			_, _ = fmt.Fprintf(out, "             skipped transport %s\n", p)
		}
		_, _ = fmt.Fprintf(out, "  location in this client:  %s\n",
			map[bool]string{true: "known", false: "not known"}[r.Located])
	}
	return nil
}

func printResidency(out io.Writer, origin string, r *core.Residency) {
	switch {
	case r != nil:
		_, _ = fmt.Fprintf(out, "origin: %s, version %s\n", origin, printableKey([]byte(r.OriginVersion)))
		for _, o := range r.Owners {
			_, _ = fmt.Fprintf(out, "  node %d owns %s: %d in memory, %d on disk, %d only in the bucket\n",
				o.NodeID, plural(uint64(o.Memory+o.Disk+o.Origin), "chunk"), o.Memory, o.Disk, o.Origin)
		}
		_, _ = fmt.Fprintln(out,
			"\nThe following lines describe the replicated store, which need not have a cached object.")
	case origin != "":
		_, _ = fmt.Fprintf(out, "origin: %s has no such object\n", origin)
	}
}

func expiryText(expires string) string {
	if expires == "" {
		return ""
	}
	return ", expires " + expires
}
