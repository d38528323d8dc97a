package access_test

import (
	"context"
	"fmt"
	"math"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/reflect/protoregistry"
	"google.golang.org/protobuf/types/known/emptypb"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/rdma"
	"github.com/kvd-io/kvd/rdma/tcp"
	"github.com/kvd-io/kvd/server"
	"github.com/kvd-io/kvd/server/internal/access/auth"
	"github.com/kvd-io/kvd/server/internal/cluster/meta"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
	"github.com/kvd-io/kvd/server/servertest"
	"github.com/kvd-io/kvd/storage/layout"
	"github.com/kvd-io/kvd/test/framework/writetest"
)

// The callers in TestAuthorization. Namespaces "a" and "b" exist, and all requests target "a".
const (
	whoAnonymous      = "anonymous"
	whoWrong          = "wrong secret"
	whoGarbled        = "garbled"
	whoExpired        = "expired"
	whoRevoked        = "revoked"
	whoReads          = "a:read"
	whoWrites         = "a:write"
	whoAdmin          = "a:admin"
	whoOtherNamespace = "b:read,write,admin"
	whoReadsAll       = "*:read"
	whoOperates       = "*:admin"
	whoRoot           = "root"
	whoNode           = "node"
	whoForwards       = "anonymous, claiming to forward"
)

var (
	known     = []string{whoReads, whoWrites, whoAdmin, whoOtherNamespace, whoReadsAll, whoOperates, whoRoot}
	readers   = []string{whoReads, whoAdmin, whoReadsAll, whoOperates, whoRoot}
	writers   = []string{whoWrites, whoAdmin, whoOperates, whoRoot}
	operators = []string{whoOperates, whoRoot}
	everyone  = append([]string{
		whoAnonymous, whoWrong, whoGarbled, whoExpired, whoRevoked, whoNode, whoForwards,
	}, known...)
)

// allowedCallers lists the callers that each method must accept. Nodes may call all methods,
// but cannot use the session of a client.
var allowedCallers = map[string][]string{
	kvdv1.KV_Get_FullMethodName:         readers,
	kvdv1.KV_GetMany_FullMethodName:     readers,
	kvdv1.KV_List_FullMethodName:        readers,
	kvdv1.KV_Put_FullMethodName:         writers,
	kvdv1.Blobs_Abort_FullMethodName:    writers,
	kvdv1.Blobs_Renew_FullMethodName:    writers,
	kvdv1.Blobs_PutChunk_FullMethodName: writers,
	kvdv1.Blobs_Begin_FullMethodName:    writers,
	kvdv1.KV_Delete_FullMethodName:      writers,
	kvdv1.KV_WriteBatch_FullMethodName:  writers,
	kvdv1.KV_DeletePage_FullMethodName:  {whoAdmin, whoOperates, whoRoot}, // both readers and writers
	kvdv1.KV_Write_FullMethodName:       writers,
	kvdv1.KV_Lock_FullMethodName:        writers,
	kvdv1.KV_WaitKey_FullMethodName:     readers,
	kvdv1.KV_WaitLock_FullMethodName:    writers,
	kvdv1.KV_OpenWriter_FullMethodName:  append([]string{whoOtherNamespace}, writers...),

	kvdv1.Blobs_CommitPart_FullMethodName:     writers,
	kvdv1.Blobs_ListParts_FullMethodName:      writers,
	kvdv1.Blobs_ListMultiparts_FullMethodName: readers,
	kvdv1.Blobs_HoldValue_FullMethodName:      readers,
	kvdv1.Blobs_Share_FullMethodName:          {whoAdmin, whoOperates, whoRoot}, // those who both read and write

	kvdv1.Pieces_Open_FullMethodName:      writers,
	kvdv1.Pieces_Seal_FullMethodName:      writers,
	kvdv1.Holder_Write_FullMethodName:     writers,
	kvdv1.Holder_WriteLent_FullMethodName: writers,
	kvdv1.Holder_Progress_FullMethodName:  writers,
	kvdv1.Holder_Forward_FullMethodName:   {whoNode},
	kvdv1.Pieces_Locate_FullMethodName:    {whoNode},
	kvdv1.Pieces_Report_FullMethodName:    {whoNode},
	kvdv1.Copies_Prepare_FullMethodName:   {whoNode},
	kvdv1.Copies_Confirm_FullMethodName:   {whoNode},
	kvdv1.Copies_Pull_FullMethodName:      {whoNode},

	kvdv1.Cache_Describe_FullMethodName:      readers,
	kvdv1.Cache_Fetch_FullMethodName:         readers,
	kvdv1.Cache_Browse_FullMethodName:        readers,
	kvdv1.Cache_GetVersioning_FullMethodName: writers,
	kvdv1.Cache_Maintain_FullMethodName:      {whoNode},

	kvdv1.Revisions_RunJob_FullMethodName:    readers,
	kvdv1.Revisions_CancelJob_FullMethodName: writers,
	kvdv1.Revisions_Tag_FullMethodName:       writers,
	kvdv1.Revisions_DeleteTag_FullMethodName: writers,
	kvdv1.Revisions_Lease_FullMethodName:     readers,
	kvdv1.Revisions_ListTags_FullMethodName:  readers,

	kvdv1.Revisions_GetCatalog_FullMethodName:       readers,
	kvdv1.Revisions_ExchangeCatalogs_FullMethodName: {whoNode},

	kvdv1.ServerCopy_Await_FullMethodName: writers,

	kvdv1.WriteBack_GetBacklog_FullMethodName:       append([]string{whoWrites}, readers...),
	kvdv1.WriteBack_Confirm_FullMethodName:          readers,
	kvdv1.WriteBack_GetWriteIDs_FullMethodName:      readers,
	kvdv1.WriteBack_Resolve_FullMethodName:          writers,
	kvdv1.WriteBack_Rollback_FullMethodName:         writers,
	kvdv1.WriteBack_AnnounceShutdown_FullMethodName: {whoNode},
	kvdv1.WriteBack_Evict_FullMethodName:            {whoNode},
	kvdv1.WriteBack_Probe_FullMethodName:            {whoNode},
	kvdv1.WriteBack_SendPart_FullMethodName:         {whoNode},

	kvdv1.Evictable_PutChunks_FullMethodName:     writers,
	kvdv1.Evictable_RenewChunks_FullMethodName:   writers,
	kvdv1.Evictable_FindStored_FullMethodName:    {whoNode},
	kvdv1.Evictable_Release_FullMethodName:       {whoNode},
	kvdv1.Evictable_ListChunks_FullMethodName:    {whoNode},
	kvdv1.Evictable_FindCommitted_FullMethodName: {whoNode},
	kvdv1.Evictable_ReportMissing_FullMethodName: readers,
	kvdv1.Evictable_ListOwned_FullMethodName:     {whoNode},
	kvdv1.Evictable_Sample_FullMethodName:        {whoNode},
	kvdv1.Evictable_Remove_FullMethodName:        {whoNode},
	kvdv1.Evictable_Report_FullMethodName:        {whoNode},

	kvdv1.Ownership_Change_FullMethodName:      {whoNode},
	kvdv1.Ownership_Release_FullMethodName:     {whoNode},
	kvdv1.Ownership_DropClean_FullMethodName:   {whoNode},
	kvdv1.Ownership_FindWriters_FullMethodName: {whoNode},

	kvdv1.Cluster_FindWritten_FullMethodName:      append([]string{whoWrites}, readers...),
	kvdv1.Ownership_Remember_FullMethodName:       {whoNode},
	kvdv1.Ownership_FindRemembered_FullMethodName: {whoNode},

	kvdv1.Cluster_EvictURL_FullMethodName:         writers,
	kvdv1.Cleanup_ChangeCollection_FullMethodName: {whoNode},
	kvdv1.Cleanup_GetActivity_FullMethodName:      {whoNode},
	kvdv1.Cleanup_Trim_FullMethodName:             {whoNode},
	kvdv1.Cleanup_Erase_FullMethodName:            {whoNode},
	kvdv1.Cleanup_Resume_FullMethodName:           {whoNode},

	kvdv1.WriteBack_AcknowledgeLoss_FullMethodName: writers,
	kvdv1.WriteBack_GetLosses_FullMethodName:       {whoNode},
	kvdv1.WriteBack_RestoreLosses_FullMethodName:   {whoNode},

	kvdv1.State_Permit_FullMethodName:    {whoNode},
	kvdv1.State_Recall_FullMethodName:    {whoNode},
	kvdv1.State_MarkClean_FullMethodName: {whoNode},
	kvdv1.State_Save_FullMethodName:      {whoNode},
	kvdv1.State_Stop_FullMethodName:      {whoNode},
	kvdv1.State_Probe_FullMethodName:     {whoNode},

	kvdv1.Access_OpenSession_FullMethodName: append([]string{whoWrites}, readers...),
	// These methods use a session opened by whoReads.
	kvdv1.Access_Connect_FullMethodName:     {whoReads},
	kvdv1.Access_Regions_FullMethodName:     {whoReads},
	kvdv1.Access_ReportReads_FullMethodName: {whoReads},
	kvdv1.Access_Routes_FullMethodName:      {whoReads},

	kvdv1.Cluster_Status_FullMethodName:          known,
	kvdv1.Cluster_ListNamespaces_FullMethodName:  known,
	kvdv1.Cluster_CreateNamespace_FullMethodName: operators,
	kvdv1.Cluster_Usage_FullMethodName:           known,
	kvdv1.Cluster_UpdateNamespace_FullMethodName: operators,
	kvdv1.Cluster_DropNamespace_FullMethodName:   operators,
	kvdv1.Cluster_TransferLeader_FullMethodName:  operators,
	kvdv1.Cluster_CreateToken_FullMethodName:     operators,
	kvdv1.Cluster_GrantAccount_FullMethodName:    operators,
	kvdv1.Cluster_RemoveGrants_FullMethodName:    operators,
	kvdv1.Cluster_ListTokens_FullMethodName:      operators,
	kvdv1.Cluster_RevokeToken_FullMethodName:     operators,
	kvdv1.Cluster_Members_FullMethodName:         operators,
	kvdv1.Cluster_Drain_FullMethodName:           operators,
	kvdv1.Cluster_Decommission_FullMethodName:    operators,
	kvdv1.Cluster_Rebalance_FullMethodName:       operators,
	kvdv1.Cluster_RotateKeys_FullMethodName:      {whoAdmin, whoOperates, whoRoot},

	kvdv1.Cluster_GetGatewayTimeline_FullMethodName: everyone,

	kvdv1.Backup_OpenExport_FullMethodName:    operators,
	kvdv1.Blobs_Hold_FullMethodName:           operators,
	kvdv1.Backup_ReadExport_FullMethodName:    operators,
	kvdv1.Backup_CloseExport_FullMethodName:   operators,
	kvdv1.Backup_Import_FullMethodName:        operators,
	kvdv1.Backup_ImportCluster_FullMethodName: operators,

	kvdv1.Operator_Shards_FullMethodName: operators,

	kvdv1.Integrity_Scrub_FullMethodName:       operators,
	kvdv1.Integrity_PrepareHash_FullMethodName: operators,
	kvdv1.Integrity_Hash_FullMethodName:        operators,
	kvdv1.Integrity_Halt_FullMethodName:        operators,

	kvdv1.Gossip_Contact_FullMethodName:  {whoNode},
	kvdv1.Gossip_Liveness_FullMethodName: operators,

	kvdv1.Monitor_Activity_FullMethodName: known,
	kvdv1.Relay_Tunnel_FullMethodName:     known,

	kvdv1.Peer_Hello_FullMethodName:            {whoNode},
	kvdv1.Peer_Raft_FullMethodName:             {whoNode},
	kvdv1.Peer_Snapshot_FullMethodName:         {whoNode},
	kvdv1.Peer_SnapshotProgress_FullMethodName: {whoNode},
	kvdv1.Peer_Announce_FullMethodName:         {whoNode},
	kvdv1.Peer_GetMetadata_FullMethodName:      {whoNode},
	kvdv1.Peer_Replica_FullMethodName:          {whoNode},
	kvdv1.Peer_GetReplicaStats_FullMethodName:  {whoNode},
	kvdv1.Peer_ReadRecord_FullMethodName:       {whoNode},
	kvdv1.Peer_WriteRecord_FullMethodName:      {whoNode},
	kvdv1.Peer_ExchangeUsage_FullMethodName:    {whoNode},
	kvdv1.Peer_Configuration_FullMethodName:    {whoNode},
	kvdv1.Blobs_FindReleased_FullMethodName:    {whoNode},
	kvdv1.Peer_Join_FullMethodName:             {whoNode},

	healthpb.Health_Check_FullMethodName: everyone,
	healthpb.Health_Watch_FullMethodName: everyone,
	healthpb.Health_List_FullMethodName:  everyone,

	"/grpc.reflection.v1.ServerReflection/ServerReflectionInfo":      known,
	"/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo": known,
}

// TestAuthorization calls every method as every kind of caller. A rejection must have the expected
// reason and reveal neither the requested key nor the token secret.
func TestAuthorization(t *testing.T) {
	t.Parallel()
	g := servertest.StartAuth(t, 1, 1, func(c *server.Config) {
		c.Providers = []rdma.Provider{tcp.Provider{}}
		c.Auth.PeerSecretFile = servertest.SecretFile(t, servertest.PeerSecret)
	})
	a := g.CreateNamespace("a")
	g.CreateNamespace("b")
	tokens := map[string]string{
		whoAnonymous: "",
		whoGarbled:   "kvd_0000000000000001_x",
		whoRoot:      g.Root,
		whoNode:      "",
		whoForwards:  "",
		whoWrong:     servertest.TokenOf(meta.RootTokenID, "wrong"),
	}
	for _, grants := range []string{whoReads, whoWrites, whoAdmin, whoOtherNamespace, whoReadsAll, whoOperates} {
		tokens[grants] = g.CreateToken(0, grants)
	}
	tokens[whoRevoked] = g.CreateToken(0, whoOperates)
	g.RevokeToken(tokens[whoRevoked])
	tokens[whoExpired] = g.CreateToken(time.Millisecond, whoOperates)
	session := openSessionAs(t, g.Cluster, "a", tokens[whoReads])

	protoregistry.GlobalFiles.RangeFilesByPackage("kvd.v1", func(f protoreflect.FileDescriptor) bool {
		for i := range f.Services().Len() {
			s := f.Services().Get(i)
			for j := range s.Methods().Len() {
				require.Contains(t, allowedCallers, fmt.Sprintf("/%s/%s", s.FullName(), s.Methods().Get(j).Name()))
			}
		}
		return true
	})
	for method, allowed := range allowedCallers {
		needsSession := slices.Equal(allowed, []string{whoReads})
		for _, who := range everyone {
			ctx := servertest.WithToken(servertest.Context(t), tokens[who])
			if who == whoNode {
				ctx = metadata.AppendToOutgoingContext(ctx, auth.PeerProofKey, g.Nodes[0].Credentials.PeerProof)
			}
			if who == whoForwards {
				ctx = metadata.AppendToOutgoingContext(ctx, meta.ForwardedKey, "1")
			}
			if needsSession {
				// RotateKeys may have closed the previous session.
				session = openSessionAs(t, g.Cluster, "a", tokens[whoReads])
			}
			for _, key := range []string{"present", "absent"} {
				err := callMethod(ctx, g.Conns[0], method, a, key, session)
				reason := rpcerr.ReasonOf(err)
				rejected := reason == kvdv1.ErrorDetail_REASON_DENIED ||
					reason == kvdv1.ErrorDetail_REASON_UNAUTHENTICATED ||
					reason == kvdv1.ErrorDetail_REASON_SESSION_CLOSED
				accepted := slices.Contains(allowed, who) || (who == whoNode && !needsSession)
				require.Equal(t, accepted, !rejected, "%s as %s: %v", method, who, err)
				if !rejected {
					continue
				}
				want := kvdv1.ErrorDetail_REASON_DENIED
				switch {
				case slices.Contains([]string{
					whoAnonymous, whoWrong, whoGarbled, whoExpired, whoRevoked, whoForwards,
				}, who) && !slices.Contains(allowed, whoNode):
					want = kvdv1.ErrorDetail_REASON_UNAUTHENTICATED
				case needsSession:
					want = kvdv1.ErrorDetail_REASON_SESSION_CLOSED
				}
				servertest.RequireReason(t, err, want, method, who)
				require.NotContains(t, err.Error(), key)
				if token := tokens[who]; len(token) > 20 {
					require.NotContains(t, err.Error(), token[len(token)-20:], "the error contains the secret")
				}
			}
		}
	}
}

func openSessionAs(t testing.TB, c *servertest.Cluster, namespace, token string) *clientSession {
	ctx, cancel := context.WithCancel(servertest.WithToken(context.Background(), token))
	t.Cleanup(cancel)
	s := &clientSession{t: t, access: accessAs{kvdv1.NewAccessClient(c.Conns[0]), token}, close: cancel}
	var err error
	s.stream, err = kvdv1.NewAccessClient(c.Conns[0]).OpenSession(ctx, &kvdv1.OpenSessionRequest{
		Namespace: namespace, LayoutVersion: layout.Version,
	})
	require.NoError(t, err)
	first, err := s.stream.Recv()
	require.NoError(t, err)
	s.opened = first.GetOpened()
	return s
}

// accessAs adds a token to each RPC.
type accessAs struct {
	kvdv1.AccessClient
	token string
}

func (a accessAs) Connect(
	ctx context.Context, req *kvdv1.ConnectRequest, o ...grpc.CallOption,
) (*kvdv1.ConnectResponse, error) {
	return a.AccessClient.Connect(servertest.WithToken(ctx, a.token), req, o...)
}

func (a accessAs) Regions(
	ctx context.Context, req *kvdv1.RegionsRequest, o ...grpc.CallOption,
) (*kvdv1.RegionsResponse, error) {
	return a.AccessClient.Regions(servertest.WithToken(ctx, a.token), req, o...)
}

func (a accessAs) Routes(
	ctx context.Context, req *kvdv1.RoutesRequest, o ...grpc.CallOption,
) (*kvdv1.RoutesResponse, error) {
	return a.AccessClient.Routes(servertest.WithToken(ctx, a.token), req, o...)
}

// callMethod sends one harmless request. On a stream, it sends one message and receives one.
func callMethod(
	ctx context.Context, conn *grpc.ClientConn, method string, namespace uint32, key string, s *clientSession,
) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	kv, access, cluster, health := kvdv1.NewKVClient(conn), kvdv1.NewAccessClient(conn), kvdv1.NewClusterClient(conn),
		healthpb.NewHealthClient(conn)
	nodes := kvdv1.NewPeerClient(conn)
	k, id := []byte(key), s.opened.GetSessionId()
	blobs, blob := kvdv1.NewBlobsClient(conn), []byte{3: 1, 15: 0}
	var err error
	switch method {
	case kvdv1.Blobs_Begin_FullMethodName:
		_, err = blobs.Begin(ctx, &kvdv1.BeginBlobRequest{NamespaceId: namespace, Key: k})
	case kvdv1.Blobs_PutChunk_FullMethodName:
		_, err = blobs.PutChunk(ctx, &kvdv1.PutChunkRequest{NamespaceId: namespace, Id: blob})
	case kvdv1.Blobs_Share_FullMethodName:
		_, err = blobs.Share(ctx, &kvdv1.ShareRequest{NamespaceId: namespace, Referrer: blob, Ids: [][]byte{blob}})
	case kvdv1.Blobs_ListParts_FullMethodName:
		_, err = blobs.ListParts(ctx, &kvdv1.ListPartsRequest{NamespaceId: namespace, Key: k, Id: blob})
	case kvdv1.Blobs_ListMultiparts_FullMethodName:
		_, err = blobs.ListMultiparts(ctx, &kvdv1.ListMultipartsRequest{NamespaceId: namespace, Shard: 1})
	case kvdv1.Blobs_Renew_FullMethodName, kvdv1.Blobs_Abort_FullMethodName,
		kvdv1.Blobs_HoldValue_FullMethodName, kvdv1.Blobs_CommitPart_FullMethodName:
		err = conn.Invoke(ctx, method, &kvdv1.BlobRequest{NamespaceId: namespace, Key: k, Id: blob},
			&kvdv1.BlobResponse{})
	case kvdv1.Blobs_Hold_FullMethodName:
		_, err = blobs.Hold(ctx, &kvdv1.HoldBlobsRequest{Shard: 1})
	case kvdv1.Blobs_FindReleased_FullMethodName:
		_, err = blobs.FindReleased(ctx, &kvdv1.BlobSet{Shard: 1})
	case kvdv1.Cache_Describe_FullMethodName, kvdv1.Cache_Fetch_FullMethodName, kvdv1.Cache_Browse_FullMethodName,
		kvdv1.Cache_GetVersioning_FullMethodName, kvdv1.Revisions_GetCatalog_FullMethodName,
		kvdv1.Revisions_ExchangeCatalogs_FullMethodName, kvdv1.Revisions_ListTags_FullMethodName,
		kvdv1.Cache_Maintain_FullMethodName, kvdv1.Revisions_RunJob_FullMethodName, kvdv1.Revisions_CancelJob_FullMethodName,
		kvdv1.Revisions_Tag_FullMethodName, kvdv1.Revisions_DeleteTag_FullMethodName, kvdv1.Revisions_Lease_FullMethodName,
		kvdv1.Peer_ReadRecord_FullMethodName, kvdv1.WriteBack_GetBacklog_FullMethodName,
		kvdv1.ServerCopy_Await_FullMethodName,
		kvdv1.WriteBack_Confirm_FullMethodName, kvdv1.WriteBack_GetWriteIDs_FullMethodName,
		kvdv1.WriteBack_Resolve_FullMethodName, kvdv1.WriteBack_Evict_FullMethodName, kvdv1.WriteBack_Probe_FullMethodName,
		kvdv1.WriteBack_SendPart_FullMethodName, kvdv1.WriteBack_AcknowledgeLoss_FullMethodName,
		kvdv1.WriteBack_GetLosses_FullMethodName, kvdv1.WriteBack_RestoreLosses_FullMethodName,
		kvdv1.WriteBack_Rollback_FullMethodName, kvdv1.Pieces_Open_FullMethodName, kvdv1.Pieces_Seal_FullMethodName,
		kvdv1.Pieces_Locate_FullMethodName, kvdv1.Cleanup_ChangeCollection_FullMethodName,
		kvdv1.Cleanup_GetActivity_FullMethodName, kvdv1.Cleanup_Trim_FullMethodName,
		kvdv1.Cleanup_Erase_FullMethodName, kvdv1.Cleanup_Resume_FullMethodName,
		kvdv1.Ownership_Change_FullMethodName, kvdv1.Ownership_Release_FullMethodName,
		kvdv1.Ownership_FindWriters_FullMethodName, kvdv1.WriteBack_AnnounceShutdown_FullMethodName,
		kvdv1.Evictable_PutChunks_FullMethodName, kvdv1.Evictable_RenewChunks_FullMethodName,
		kvdv1.Evictable_ListChunks_FullMethodName,
		kvdv1.Evictable_FindStored_FullMethodName, kvdv1.Evictable_Release_FullMethodName,
		kvdv1.Evictable_FindCommitted_FullMethodName, kvdv1.Evictable_ReportMissing_FullMethodName,
		kvdv1.Evictable_Sample_FullMethodName, kvdv1.Evictable_Remove_FullMethodName, kvdv1.Evictable_Report_FullMethodName,
		kvdv1.Evictable_ListOwned_FullMethodName, kvdv1.Holder_Progress_FullMethodName:
		// LeaseRequest can stand in for all of these request types, because each has the namespace
		// ID in protobuf field 1.
		err = conn.Invoke(ctx, method, &kvdv1.LeaseRequest{NamespaceId: namespace}, &kvdv1.LeaseResponse{})
	case kvdv1.Holder_Write_FullMethodName, kvdv1.Holder_WriteLent_FullMethodName, kvdv1.Holder_Forward_FullMethodName:
		req := &kvdv1.WriteChunksRequest{Batch: &kvdv1.ChunkBatch{NamespaceId: namespace}}
		err = conn.Invoke(ctx, method, req, &kvdv1.WriteChunksResponse{})
	case kvdv1.Pieces_Report_FullMethodName, kvdv1.Copies_Prepare_FullMethodName, kvdv1.Copies_Confirm_FullMethodName,
		kvdv1.Copies_Pull_FullMethodName:
		err = conn.Invoke(ctx, method, &kvdv1.ConfirmCopiesRequest{}, &kvdv1.PullCopyResponse{})
	case kvdv1.State_Permit_FullMethodName, kvdv1.State_Save_FullMethodName, kvdv1.State_Stop_FullMethodName,
		kvdv1.State_Probe_FullMethodName, kvdv1.State_Recall_FullMethodName, kvdv1.State_MarkClean_FullMethodName:
		err = conn.Invoke(ctx, method, &kvdv1.ProbeStateRequest{}, &kvdv1.ProbeStateResponse{})
	case kvdv1.Ownership_Remember_FullMethodName, kvdv1.Ownership_FindRemembered_FullMethodName:
		err = conn.Invoke(ctx, method, &kvdv1.RememberResponse{}, &kvdv1.RememberResponse{})
	case kvdv1.Cluster_FindWritten_FullMethodName:
		_, err = cluster.FindWritten(ctx, &kvdv1.FindWrittenRequest{NamespaceId: namespace})
	case kvdv1.Cluster_EvictURL_FullMethodName:
		_, err = cluster.EvictURL(ctx, &kvdv1.EvictURLRequest{Url: s.opened.GetNamespace()})
	case kvdv1.Peer_WriteRecord_FullMethodName:
		_, err = nodes.WriteRecord(ctx, &kvdv1.WriteRecordRequest{})
	case kvdv1.KV_Get_FullMethodName:
		_, err = kv.Get(ctx, &kvdv1.GetRequest{NamespaceId: namespace, Key: k})
	case kvdv1.KV_GetMany_FullMethodName:
		_, err = kv.GetMany(ctx, &kvdv1.GetManyRequest{NamespaceId: namespace, Keys: []*kvdv1.GetManyRequest_Key{{Key: k}}})
	case kvdv1.KV_List_FullMethodName:
		_, err = kv.List(ctx, &kvdv1.ListRequest{NamespaceId: namespace, Shards: []uint32{1}})
	case kvdv1.KV_Put_FullMethodName:
		_, err = kv.Put(ctx, &kvdv1.PutRequest{NamespaceId: namespace, Key: []byte("present"), Value: k})
	case kvdv1.KV_Delete_FullMethodName:
		_, err = kv.Delete(ctx, &kvdv1.DeleteRequest{NamespaceId: namespace, Key: []byte("absent")})
	case kvdv1.KV_WriteBatch_FullMethodName:
		_, err = kv.WriteBatch(ctx, &kvdv1.BatchRequest{
			Writes:   layout.AppendWrite(nil, layout.Write{Key: []byte("absent")}),
			Template: &kvdv1.BatchRequest_Delete{Delete: &kvdv1.DeleteRequest{NamespaceId: namespace}},
		})
	case kvdv1.KV_DeletePage_FullMethodName:
		_, err = kv.DeletePage(ctx, &kvdv1.DeletePageRequest{NamespaceId: namespace, Shard: 1, Prefix: []byte("absent")})
	case kvdv1.KV_Write_FullMethodName:
		w, werr := writetest.Open(kv.Write(ctx))
		if werr != nil {
			return werr
		}
		_ = w.Send(&kvdv1.WriteFrame{
			Id: 1, Op: &kvdv1.WriteFrame_Put{Put: &kvdv1.PutRequest{NamespaceId: namespace, Key: k, Value: k}},
		})
		r, rerr := w.Recv()
		if rerr != nil {
			return rerr
		}
		if r.GetDetail() != nil {
			err = rpcerr.Detailed(r.GetDetail(), "%s", r.GetMessage())
		}
	case kvdv1.KV_Lock_FullMethodName:
		_, err = kv.Lock(ctx, &kvdv1.LockRequest{NamespaceId: namespace, Action: kvdv1.LockRequest_ACTION_OPEN})
	case kvdv1.KV_WaitKey_FullMethodName, kvdv1.KV_WaitLock_FullMethodName:
		st, serr := conn.NewStream(ctx, &grpc.StreamDesc{ServerStreams: true}, method)
		if err = serr; err == nil {
			_ = st.SendMsg(&kvdv1.WaitRequest{NamespaceId: namespace, Key: k}) // RecvMsg reports a failure
			err = st.RecvMsg(&kvdv1.WaitResponse{})
		}
	case kvdv1.KV_OpenWriter_FullMethodName:
		_, err = kv.OpenWriter(ctx, &kvdv1.OpenWriterRequest{Shard: 1})
	case kvdv1.Access_OpenSession_FullMethodName:
		st, serr := access.OpenSession(ctx, &kvdv1.OpenSessionRequest{Namespace: "a", LayoutVersion: layout.Version})
		if err = serr; err == nil {
			_, err = st.Recv()
		}
	case kvdv1.Access_Connect_FullMethodName:
		_, err = access.Connect(ctx, &kvdv1.ConnectRequest{SessionId: id, Transport: "tcp", Offer: k})
	case kvdv1.Access_Regions_FullMethodName:
		_, err = access.Regions(ctx, &kvdv1.RegionsRequest{SessionId: id, Transport: "tcp"})
	case kvdv1.Access_ReportReads_FullMethodName:
		_, err = access.ReportReads(ctx, &kvdv1.ReportReadsRequest{SessionId: id})
	case kvdv1.Access_Routes_FullMethodName:
		_, err = access.Routes(ctx, &kvdv1.RoutesRequest{SessionId: id})
	case kvdv1.Cluster_Status_FullMethodName:
		_, err = cluster.Status(ctx, &kvdv1.StatusRequest{})
	case kvdv1.Cluster_GetGatewayTimeline_FullMethodName:
		_, err = cluster.GetGatewayTimeline(ctx, &kvdv1.GetGatewayTimelineRequest{})
	case kvdv1.Cluster_Members_FullMethodName:
		_, err = cluster.Members(ctx, &kvdv1.MembersRequest{})
	case kvdv1.Cluster_Drain_FullMethodName:
		_, err = cluster.Drain(ctx, &kvdv1.DrainRequest{NodeId: 99})
	case kvdv1.Cluster_Decommission_FullMethodName:
		_, err = cluster.Decommission(ctx, &kvdv1.DecommissionRequest{NodeId: 99})
	case kvdv1.Cluster_Rebalance_FullMethodName:
		_, err = cluster.Rebalance(ctx, &kvdv1.RebalanceRequest{DryRun: true})
	case kvdv1.Peer_Join_FullMethodName:
		_, err = nodes.Join(ctx, &kvdv1.JoinRequest{})
	case kvdv1.Peer_Replica_FullMethodName:
		_, err = nodes.Replica(ctx, &kvdv1.ReplicaRequest{})
	case kvdv1.Peer_GetReplicaStats_FullMethodName:
		_, err = nodes.GetReplicaStats(ctx, &kvdv1.GetReplicaStatsRequest{})
	case kvdv1.Peer_ExchangeUsage_FullMethodName:
		_, err = nodes.ExchangeUsage(ctx, &kvdv1.ExchangeUsageRequest{})
	case kvdv1.Peer_Configuration_FullMethodName:
		_, err = nodes.Configuration(ctx, &kvdv1.ConfigurationRequest{})
	case kvdv1.Peer_GetMetadata_FullMethodName:
		_, err = nodes.GetMetadata(ctx, &kvdv1.GetMetadataRequest{})
	case kvdv1.Peer_Announce_FullMethodName:
		_, err = nodes.Announce(ctx, &kvdv1.AnnounceRequest{})
	case kvdv1.Cluster_ListNamespaces_FullMethodName:
		_, err = cluster.ListNamespaces(ctx, &kvdv1.ListNamespacesRequest{})
	case kvdv1.Cluster_CreateNamespace_FullMethodName:
		_, err = cluster.CreateNamespace(ctx, &kvdv1.CreateNamespaceRequest{Name: "a"})
	case kvdv1.Cluster_Usage_FullMethodName:
		_, err = cluster.Usage(ctx, &kvdv1.UsageRequest{})
	case kvdv1.Cluster_UpdateNamespace_FullMethodName:
		_, err = cluster.UpdateNamespace(ctx, &kvdv1.UpdateNamespaceRequest{NamespaceId: 1})
	case kvdv1.Ownership_DropClean_FullMethodName:
		_, err = kvdv1.NewOwnershipClient(conn).DropClean(ctx, &kvdv1.DropCleanRequest{NamespaceId: math.MaxUint32})
	case kvdv1.Cluster_DropNamespace_FullMethodName:
		_, err = cluster.DropNamespace(ctx, &kvdv1.DropNamespaceRequest{})
	case kvdv1.Cluster_RemoveGrants_FullMethodName:
		_, err = cluster.RemoveGrants(ctx, &kvdv1.RemoveGrantsRequest{})
	case kvdv1.Cluster_TransferLeader_FullMethodName:
		_, err = cluster.TransferLeader(ctx, &kvdv1.TransferLeaderRequest{Shard: 99, ToNode: 1})
	case kvdv1.Cluster_CreateToken_FullMethodName:
		_, err = cluster.CreateToken(ctx, &kvdv1.CreateTokenRequest{Name: "x"})
	case kvdv1.Cluster_GrantAccount_FullMethodName:
		_, err = cluster.GrantAccount(ctx, &kvdv1.GrantAccountRequest{})
	case kvdv1.Cluster_ListTokens_FullMethodName:
		_, err = cluster.ListTokens(ctx, &kvdv1.ListTokensRequest{})
	case kvdv1.Cluster_RevokeToken_FullMethodName:
		_, err = cluster.RevokeToken(ctx, &kvdv1.RevokeTokenRequest{Id: "ffffffffffffffff"})
	case kvdv1.Cluster_RotateKeys_FullMethodName:
		_, err = cluster.RotateKeys(ctx, &kvdv1.RotateKeysRequest{Namespace: "a"})
	case kvdv1.Backup_OpenExport_FullMethodName, kvdv1.Backup_ReadExport_FullMethodName,
		kvdv1.Backup_CloseExport_FullMethodName,
		kvdv1.Backup_Import_FullMethodName, kvdv1.Backup_ImportCluster_FullMethodName:
		err = callBackup(ctx, kvdv1.NewBackupClient(conn), method, namespace, k)
	case kvdv1.Operator_Shards_FullMethodName:
		_, err = kvdv1.NewOperatorClient(conn).Shards(ctx, &kvdv1.ShardsRequest{})
	case kvdv1.Integrity_Scrub_FullMethodName:
		_, err = kvdv1.NewIntegrityClient(conn).Scrub(ctx, &kvdv1.ScrubRequest{})
	case kvdv1.Integrity_PrepareHash_FullMethodName:
		_, err = kvdv1.NewIntegrityClient(conn).PrepareHash(ctx, &kvdv1.PrepareHashRequest{})
	case kvdv1.Integrity_Hash_FullMethodName:
		_, err = kvdv1.NewIntegrityClient(conn).Hash(ctx, &kvdv1.HashRequest{})
	case kvdv1.Integrity_Halt_FullMethodName:
		_, err = kvdv1.NewIntegrityClient(conn).Halt(ctx, &kvdv1.HaltRequest{})
	case kvdv1.Gossip_Contact_FullMethodName:
		_, err = kvdv1.NewGossipClient(conn).Contact(ctx, &kvdv1.ContactRequest{})
	case kvdv1.Gossip_Liveness_FullMethodName:
		_, err = kvdv1.NewGossipClient(conn).Liveness(ctx, &kvdv1.LivenessRequest{})
	case kvdv1.Peer_Hello_FullMethodName:
		_, err = nodes.Hello(ctx, &kvdv1.HelloRequest{})
	case kvdv1.Peer_Raft_FullMethodName:
		st, serr := nodes.Raft(ctx)
		if err = serr; err == nil {
			_ = st.Send(&kvdv1.RaftBatch{})
			_, err = st.CloseAndRecv()
		}
	case kvdv1.Peer_Snapshot_FullMethodName:
		st, serr := nodes.Snapshot(ctx)
		if err = serr; err == nil {
			_ = st.Send(&kvdv1.SnapshotChunk{})
			_, err = st.CloseAndRecv()
		}
	case kvdv1.Peer_SnapshotProgress_FullMethodName:
		_, err = nodes.SnapshotProgress(ctx, &kvdv1.SnapshotProgressRequest{})
	case healthpb.Health_Check_FullMethodName:
		_, err = health.Check(ctx, &healthpb.HealthCheckRequest{})
	case healthpb.Health_List_FullMethodName:
		_, err = health.List(ctx, &healthpb.HealthListRequest{})
	case healthpb.Health_Watch_FullMethodName:
		st, serr := health.Watch(ctx, &healthpb.HealthCheckRequest{})
		if err = serr; err == nil {
			_, err = st.Recv()
		}
	case kvdv1.Monitor_Activity_FullMethodName:
		_, err = kvdv1.NewMonitorClient(conn).Activity(ctx, &kvdv1.ActivityRequest{})
	default: // the gRPC reflection and Tunnel streams
		st, serr := conn.NewStream(ctx, &grpc.StreamDesc{ClientStreams: true, ServerStreams: true}, method)
		if err = serr; err == nil {
			_ = st.SendMsg(&healthpb.HealthCheckRequest{Service: "x"})
			err = st.RecvMsg(&healthpb.HealthListRequest{})
		}
	}
	return err
}

func TestReplacedRootTokenStaysInvalid(t *testing.T) {
	servertest.Virtual(t, func(t *testing.T) {
		g := servertest.StartAuth(t, 1, 1)
		restart := func(secret string) error {
			g.Stop()
			g.Configs[0].Auth.RootTokenFile = servertest.SecretFile(t, servertest.TokenOf(meta.RootTokenID, secret))
			return g.StartNode(0)
		}
		require.NoError(t, restart("second"))
		require.NoError(t, restart("third"))
		require.ErrorIs(t, restart("root"), auth.ErrRootTokenReplaced)
		require.ErrorIs(t, restart("second"), server.ErrConfig)
		require.NoError(t, restart("third"))
	})
}

// callBackup calls one Backup method for TestAuthorization.
func callBackup(ctx context.Context, b kvdv1.BackupClient, method string, namespace uint32, key []byte) error {
	opened, err := b.OpenExport(ctx, &kvdv1.OpenExportRequest{Shard: 1})
	id := opened.GetExportId()
	if err == nil {
		defer func() { _, _ = b.CloseExport(ctx, &kvdv1.CloseExportRequest{ExportId: id}) }()
	}
	switch method {
	case kvdv1.Backup_ReadExport_FullMethodName:
		_, err = b.ReadExport(ctx, &kvdv1.ReadExportRequest{ExportId: id})
	case kvdv1.Backup_CloseExport_FullMethodName:
		_, err = b.CloseExport(ctx, &kvdv1.CloseExportRequest{ExportId: id})
	case kvdv1.Backup_Import_FullMethodName:
		_, err = b.Import(ctx, &kvdv1.ImportRequest{
			Items: []*kvdv1.BackupItem{{NamespaceId: namespace, Key: []byte("present"), Value: key}},
		})
	case kvdv1.Backup_ImportCluster_FullMethodName:
		_, err = b.ImportCluster(ctx, &kvdv1.ImportClusterRequest{
			Namespaces: []*kvdv1.NamespaceInfo{{Name: "a", OneSided: true}},
		})
	}
	return err
}

// The services of a cache node are those of a server, so each must cope with the lack of replicas.
func TestCacheNodeAnswersEveryMethod(t *testing.T) {
	servertest.WithCache(t, 1, func(t *testing.T, c *servertest.CacheFixture) {
		i := c.AddCacheNodes(1)[0]
		for method := range allowedCallers {
			ctx, cancel := context.WithTimeout(c.Ctx, time.Second)
			err := c.Conns[i].Invoke(ctx, method, &emptypb.Empty{}, &emptypb.Empty{})
			cancel()
			require.NotContains(t, fmt.Sprint(err), "panic", method)
		}
		_, err := c.Nodes[i].Metrics.Gather()
		require.NoError(t, err)
		require.NoError(t, c.Nodes[i].Life.Err())
	})
}
