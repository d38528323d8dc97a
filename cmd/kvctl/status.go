package main

import (
	"context"
	"encoding/json"
	"fmt"
	"maps"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/dustin/go-humanize"
	"github.com/spf13/cobra"
	"google.golang.org/protobuf/encoding/protojson"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/ops/health"
	"github.com/kvd-io/kvd/internal/sdk/admin"
)

func newStatus(s *settings) *cobra.Command {
	return &cobra.Command{
		Use:   "status",
		Short: "Show the status of nodes and uploads",
		Long: `Show the status of each node, and warn of writes that lack copies or are not reaching their origin.
For each URL that is being written, show how far its bucket is behind, and why.
If a namespace is writable, also show how many pairs of partners, which hold the two copies of a
large write, share a zone.
The exit code is 5 if no node responds, and 6 if the endpoints belong to different clusters or do
not match --cluster-id.`,
		Example: `  kvctl status
  kvctl status -o json`,
		Args: exactArgs(),
		RunE: func(cmd *cobra.Command, _ []string) error {
			return s.withAdmin(cmd.Context(), func(ctx context.Context, a *admin.Client) error {
				var report admin.ClusterReport
				var reporting sync.WaitGroup
				reporting.Go(func() { report, _ = a.Report(ctx) }) // the warnings are a courtesy
				nodes, err := a.Status(ctx)
				reporting.Wait()
				if err != nil {
					return err
				}
				defer warnOfWrites(cmd, report)
				if s.output == "json" {
					return printStatusJSON(cmd, nodes, report)
				}
				printNodes(cmd, nodes)
				printMixedVersions(cmd, nodes)
				printPairs(cmd, health.Pairs(report))
				printUploads(cmd, health.Uploads(health.Backlogs(report)...))
				return nil
			})
		},
	}
}

// printMixedVersions shows how far a rolling upgrade has come. It prints nothing if the nodes agree.
func printMixedVersions(cmd *cobra.Command, nodes []admin.NodeStatus) {
	counts := map[string]uint64{}
	for _, n := range nodes {
		if n.Err == nil {
			version := fmt.Sprintf("%s (protocol %d)", n.Status.GetVersion(), n.Status.GetProtocol())
			counts[version]++
		}
	}
	if len(counts) < 2 {
		return
	}
	var groups []string
	for _, version := range slices.Sorted(maps.Keys(counts)) {
		groups = append(groups, version+" on "+plural(counts[version], "node"))
	}
	fmt.Fprintf(cmd.OutOrStdout(), "mixed versions: %s\n", strings.Join(groups, ", "))
}

// printPairs says how exposed the writes that await upload are to the loss of a zone.
func printPairs(cmd *cobra.Command, pairs *kvdv1.PairCounts) {
	if pairs.GetTotal() > 0 {
		fmt.Fprintf(cmd.OutOrStdout(), "pairs of partners that share a zone: %d of %d\n",
			pairs.GetSameZone(), pairs.GetTotal())
	}
}

func printUploads(cmd *cobra.Command, uploads []health.Upload) {
	if len(uploads) == 0 {
		return
	}
	fmt.Fprintln(cmd.OutOrStdout())
	t := newTable(cmd.OutOrStdout(), "url", "not uploaded", "size", "oldest", "state", "reason")
	for _, u := range uploads {
		age := (time.Duration(u.AgeMs) * time.Millisecond).Round(time.Second)
		// Writers choose the names, which may have control characters.
		t.AppendRow([]any{
			printableKey([]byte(u.URL)), plural(uint64(u.Changes), "change"), humanize.IBytes(uint64(u.Bytes)),
			age, u.State, printableKey([]byte(u.Reason)),
		})
	}
	t.Render()
}

// warnOfWrites reports the writes that are at risk, which no single node's status shows.
func warnOfWrites(cmd *cobra.Command, report admin.ClusterReport) {
	for _, b := range health.Backlogs(report) {
		for _, reason := range health.CheckBacklog(b) {
			if reason.Level == health.Degraded {
				fmt.Fprintf(cmd.ErrOrStderr(), "warning: %s\n", reason.Text)
			}
		}
	}
}

func printStatusJSON(cmd *cobra.Command, nodes []admin.NodeStatus, report admin.ClusterReport) error {
	type row struct {
		NodeID  uint64          `json:"node"`
		Address string          `json:"address"`
		Error   string          `json:"error,omitempty"`
		Status  json.RawMessage `json:"status,omitempty"`
		Uploads []health.Upload `json:"uploads,omitempty"` // of the queues that the node leads
	}
	uploads := map[uint64][]health.Upload{}
	for _, n := range report.Nodes {
		uploads[n.NodeID] = health.Uploads(n.Backlogs...)
	}
	rows := []row{}
	for _, n := range nodes {
		r := row{NodeID: n.NodeID, Address: n.Address, Uploads: uploads[n.NodeID]}
		if n.Err != nil {
			r.Error = n.Err.Error()
		} else {
			b, err := protojson.MarshalOptions{UseProtoNames: true}.Marshal(n.Status)
			if err != nil {
				return err
			}
			r.Status = b
		}
		rows = append(rows, r)
	}
	return printJSON(cmd.OutOrStdout(), rows)
}

func printNodes(cmd *cobra.Command, nodes []admin.NodeStatus) {
	t := newTable(cmd.OutOrStdout(), "node", "address", "state", "leaders", "keys in memory",
		"memory", "transports", "uptime", "version")
	cluster := ""
	for _, n := range nodes {
		if n.Err != nil {
			t.AppendRow([]any{nodeOrNone(n.NodeID), n.Address, "unreachable: " + n.Err.Error()})
			continue
		}
		st := n.Status
		cluster = st.GetClusterId()
		if st.GetStartedUnixMs() == 0 {
			t.AppendRow([]any{st.GetNodeId(), st.GetAddress(), "reachable (details require an " +
				"operator token)", "", "", "", strings.Join(st.GetTransports(), " "), "", st.GetVersion()})
			continue
		}
		state := "serving"
		switch {
		case st.GetShardCount() == 0 && len(st.GetShards()) == 0:
			state = "starting"
		case st.GetReadOnly():
			state = "read-only"
		case st.GetRole() == kvdv1.Role_ROLE_CACHE:
			state = "serving (cache)"
		}
		leaders := 0
		for _, sh := range st.GetShards() {
			if sh.GetShard() != 0 && sh.GetLeaderNode() == st.GetNodeId() {
				leaders++
			}
		}
		a := st.GetArena()
		t.AppendRow([]any{
			st.GetNodeId(), st.GetAddress(), state, leaders, humanize.Comma(int64(a.GetObjects())),
			fmt.Sprintf("%s of %s", humanize.IBytes(a.GetRegisteredBytes()), humanize.IBytes(a.GetLimitBytes())),
			describeTransports(st), time.Since(time.UnixMilli(st.GetStartedUnixMs())).Round(time.Second),
			st.GetVersion(),
		})
	}
	fmt.Fprintf(cmd.OutOrStdout(), "cluster %s\n", cluster)
	t.Render()
}

// describeTransports lists a node's transports, and says if reads cannot use its RDMA devices.
func describeTransports(st *kvdv1.StatusResponse) string {
	transports := strings.Join(st.GetTransports(), " ")
	if st.GetRdma().GetFault() != "" {
		return transports + " (RDMA unused)"
	}
	return transports
}
