package main

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"maps"
	"math"
	"slices"
	"strings"
	"time"

	"github.com/dustin/go-humanize"
	"github.com/spf13/cobra"
	"google.golang.org/protobuf/encoding/protojson"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/clientname"
	"github.com/kvd-io/kvd/internal/base/terminal"
	"github.com/kvd-io/kvd/internal/ops/health"
	"github.com/kvd-io/kvd/internal/ops/status"
	"github.com/kvd-io/kvd/internal/sdk/admin"
)

func newStatus(s *settings) *cobra.Command {
	return &cobra.Command{
		Use:   "status",
		Short: "Show who is reading, why a job waits, and the nodes",
		Long: `Say whether jobs are getting their data and, if a job waits, why. These findings
are also on a node's status page. Then list the clients and the nodes. Rates
cover the last ten seconds.

Any token can see the jobs and clients in the namespaces that it may use. Only
an operator token can see the cluster's health and the nodes' details. With any
other token, the command warns that keys may be unavailable if a server does not
answer. It cannot see an outage in which all servers answer, such as one that is
caused by full disks. The status page shows that to any token.

The command also warns of writes that lack copies or are not reaching their
origin. For each URL that is being written, it shows when its job last saved a
file other than a log, when the bucket last had all its writes, and what the
bucket lacks, and why. A restarted server may not know of earlier saves. The two
nodes that hold the copies of a large write are called partners. If a namespace
is writable, the command shows how many pairs of partners share a zone.

The exit code is 5 if no node responds. It is 6 if the endpoints belong to
different clusters or do not match --cluster-id.`,
		Example: `  kvctl status
  kvctl status -o wide
  kvctl status -o json | jq -r '.findings[].title'`,
		Args: exactArgs(),
		RunE: func(cmd *cobra.Command, _ []string) error {
			return s.withAdmin(cmd.Context(), func(ctx context.Context, a *admin.Client) error {
				st, err := s.collectStatus(ctx, a)
				if err != nil {
					return err
				}
				if s.output == "json" {
					return printStatusJSON(cmd.OutOrStdout(), st)
				}
				printStatus(s.textOut(cmd), st)
				return nil
			})
		},
	}
}

// clusterStatus is what kvctl status shows.
type clusterStatus struct {
	nodes  []admin.NodeStatus
	report admin.ClusterReport
	// hasHealth is set if the findings cover the cluster's health, and so name the unreachable nodes.
	hasHealth bool
	findings  []status.Finding
	clients   []clientRow
}

type clientRow struct {
	Name       string   `json:"name"`
	Namespace  string   `json:"namespace"`
	Transports []string `json:"transports"`
	Fallback   string   `json:"fallback,omitempty"` // why the client uses a slower transport
	ReadRate   float64  `json:"read_bytes_per_second"`
	WriteRate  float64  `json:"written_bytes_per_second"`
	Misses     float64  `json:"misses_per_second"`
}

// collectStatus fails only if the nodes cannot be listed. Whatever else is unknown becomes a finding.
func (s *settings) collectStatus(ctx context.Context, a *admin.Client) (clusterStatus, error) {
	nodes, err := a.Status(ctx)
	if err != nil {
		return clusterStatus{}, err
	}
	st := clusterStatus{nodes: nodes, clients: []clientRow{}}
	// Asking for what only an operator may see would fill the nodes' audit logs with denials.
	isOperator := slices.ContainsFunc(nodes, hasDetails)
	snapshot, err := status.Collect(ctx, a, isOperator)
	if err != nil {
		st.findings = []status.Finding{status.Unknown(err)}
		return st, nil
	}
	// The list of namespaces needs a quorum, and the command must be quick during an outage too.
	ctx, cancel := context.WithTimeout(ctx, 2*s.connectTimeout)
	defer cancel()
	view := snapshot.OwnView(ctx, a)
	st.report = snapshot.Cluster
	st.hasHealth = snapshot.HasHealth()
	st.findings = view.Findings
	for _, c := range view.Clients {
		st.clients = append(st.clients, clientRow{
			Name:       c.Name,
			Namespace:  c.Namespace,
			Transports: c.Transports,
			Fallback:   c.Fallback,
			ReadRate:   c.ReadRate,
			WriteRate:  c.WriteRate,
			Misses:     c.Misses,
		})
	}
	return st, nil
}

// hasDetails reports whether a node has answered with the details that it gives only to operators.
func hasDetails(n admin.NodeStatus) bool { return n.Status.GetStartedUnixMs() != 0 }

func printStatus(out *terminal.Writer, st clusterStatus) {
	printed := map[string]bool{} // a blocked upload is a detail of its own finding, and of the cluster's
	for _, f := range st.findings {
		// Clients choose some of the names in a finding, which may thus have control characters.
		terminal.Fprintln(out, printableKey([]byte(f.Title)))
		for _, detail := range f.Details {
			if !printed[detail] || f.Code != status.CodeCluster {
				terminal.Fprintln(out, "  -", printableKey([]byte(detail)))
			}
			printed[detail] = true
		}
		terminal.Fprintln(out)
	}
	printClients(out, st.clients)
	printNodes(out, st.nodes)
	for _, n := range st.nodes {
		if n.Err != nil && !st.hasHealth {
			terminal.Fprintln(out, n.Err)
		}
	}
	printMixedVersions(out, st.nodes)
	printPairs(out, health.Pairs(st.report))
	printSaves(out, health.Saves(health.Backlogs(st.report)...))
	printUploads(out, health.Uploads(health.Backlogs(st.report)...))
}

// maxClientRows limits the default table of clients, so that a large job does not push the findings off the screen.
const maxClientRows = 10

// printClients lists the clients that have fallen back to a slower transport, and then the busiest ones. Each
// job gets a row before any job gets a second.
func printClients(out *terminal.Writer, clients []clientRow) {
	if len(clients) == 0 {
		return
	}
	shown := slices.SortedStableFunc(slices.Values(clients), func(a, b clientRow) int {
		return cmp.Or(cmp.Compare(b.Fallback, a.Fallback), cmp.Compare(b.ReadRate+b.WriteRate, a.ReadRate+a.WriteRate))
	})
	shown = clientname.Interleave(shown, func(c clientRow) string { return c.Name })
	if !out.Wide {
		shown = shown[:min(len(shown), maxClientRows)]
	}
	t := out.Table(terminal.Text("CLIENT"), terminal.Text("NAMESPACE"), terminal.Text("TRANSPORTS"),
		terminal.Number("READING"), terminal.Number("WRITING"), terminal.Number("MISSES"), terminal.Text("FALLBACK").Wide())
	for _, c := range shown {
		t.Append(printableKey([]byte(c.Name)), c.Namespace, printableKey([]byte(strings.Join(c.Transports, " "))),
			byteRate(c.ReadRate), byteRate(c.WriteRate), humanize.Comma(int64(math.Ceil(c.Misses)))+"/s",
			printableKey([]byte(c.Fallback)))
	}
	_ = t.Flush()
	if more := len(clients) - len(shown); more > 0 {
		terminal.Fprintf(out, "and %d more, which -o wide shows\n", more)
	}
	terminal.Fprintln(out)
}

func byteRate(perSecond float64) string { return humanize.IBytes(uint64(math.Ceil(perSecond))) + "/s" }

// printMixedVersions shows how far a rolling upgrade has come. It prints nothing if the nodes agree.
func printMixedVersions(out io.Writer, nodes []admin.NodeStatus) {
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
	terminal.Fprintf(out, "mixed versions: %s\n", strings.Join(groups, ", "))
}

// printPairs says how exposed the writes that await upload are to the loss of a zone.
func printPairs(out io.Writer, pairs *kvdv1.PairCounts) {
	if pairs.GetTotal() > 0 {
		terminal.Fprintf(out, "pairs of partners that share a zone: %d of %d\n",
			pairs.GetSameZone(), pairs.GetTotal())
	}
}

func printUploads(out *terminal.Writer, uploads []health.Upload) {
	if len(uploads) == 0 {
		return
	}
	terminal.Fprintln(out)
	t := out.Table(terminal.Text("URL"), terminal.Number("NOT UPLOADED"), terminal.Number("SIZE"),
		terminal.Number("OLDEST"), terminal.Word("STATE"))
	// Writers choose the names, which may have control characters.
	for _, u := range uploads {
		age := (time.Duration(u.AgeMs) * time.Millisecond).Round(time.Second)
		t.Append(printableKey([]byte(u.URL)), plural(uint64(u.Changes), "change"), humanize.IBytes(uint64(u.Bytes)),
			age, u.State)
	}
	_ = t.Flush()
	for _, u := range uploads {
		if u.Reason != "" {
			terminal.Fprintf(out, "%s is %s: %s\n", printableKey([]byte(u.URL)), u.State, printableKey([]byte(u.Reason)))
		}
	}
}

func printStatusJSON(out io.Writer, st clusterStatus) error {
	type row struct {
		NodeID  uint64          `json:"node"`
		Address string          `json:"address"`
		Error   string          `json:"error,omitempty"`
		Status  json.RawMessage `json:"status,omitempty"`
		Uploads []health.Upload `json:"uploads,omitempty"` // of the queues that the node leads
	}
	uploads := map[uint64][]health.Upload{}
	for _, n := range st.report.Nodes {
		uploads[n.NodeID] = health.Uploads(n.Backlogs...)
	}
	rows := []row{}
	for _, n := range st.nodes {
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
	saves := append([]health.Save{}, health.Saves(health.Backlogs(st.report)...)...) // never null
	return printJSON(out, map[string]any{"findings": st.findings, "clients": st.clients, "saves": saves, "nodes": rows})
}

func printNodes(out *terminal.Writer, nodes []admin.NodeStatus) {
	t := out.Table(terminal.Number("NODE"), terminal.Text("ADDRESS"), terminal.Word("STATE"),
		terminal.Number("LEADERS").Wide(), terminal.Number("KEYS IN MEMORY").Wide(), terminal.Word("MEMORY"),
		terminal.Text("TRANSPORTS"), terminal.Number("UPTIME").Wide(), terminal.Text("VERSION").Wide())
	cluster := ""
	lacksDetails := false
	for _, n := range nodes {
		if n.Err != nil {
			t.Append(nodeOrNone(n.NodeID), n.Address, "unreachable")
			continue
		}
		st := n.Status
		cluster = st.GetClusterId()
		if !hasDetails(n) {
			lacksDetails = true
			t.Append(st.GetNodeId(), st.GetAddress(), "reachable", "-", "-", "-", describeTransports(st), "-",
				st.GetVersion())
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
		t.Append(st.GetNodeId(), st.GetAddress(), state, leaders, humanize.Comma(int64(a.GetObjects())),
			fmt.Sprintf("%s of %s", humanize.IBytes(a.GetRegisteredBytes()), humanize.IBytes(a.GetLimitBytes())),
			describeTransports(st), time.Since(time.UnixMilli(st.GetStartedUnixMs())).Round(time.Second),
			st.GetVersion())
	}
	terminal.Fprintf(out, "cluster %s\n", cluster)
	_ = t.Flush()
	if lacksDetails {
		terminal.Fprintln(out, "the nodes' details and the cluster's health require an operator token")
	}
}

// describeTransports lists a node's transports, and says if reads cannot use its RDMA devices.
func describeTransports(st *kvdv1.StatusResponse) string {
	transports := strings.Join(st.GetTransports(), " ")
	if st.GetRdma().GetFault() != "" {
		return transports + " (RDMA unused)"
	}
	return transports
}
