package grpcapi

import (
	healthpb "google.golang.org/grpc/health/grpc_health_v1"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/storage/layout"
)

// audience is the kind of caller that may call a method. Nodes may call all methods, because a node
// that can send Raft messages can change anything anyway.
type audience uint8

const (
	anyone    audience = iota + 1 // no credentials are needed
	clients                       // the handler checks the client's rights
	operators                     // clients with admin rights in all namespaces
	peers                         // nodes of this cluster
	joiners                       // nodes that request to join
)

// rule describes how the interceptors treat a method.
type rule struct {
	audience audience
	// audited marks an administrative action, which is logged with its caller's identity.
	audited bool
	// unaryLike marks a streaming RPC that answers requests with bounded data, as a unary call
	// does. Its queued responses are charged to admission control.
	unaryLike bool
	// forwarded marks a method that nodes call to get data for their clients. Admission control
	// applies to those calls too, because all nodes together can request more than one node has
	// memory for.
	forwarded bool
	// duringStartup means that the method is served even before the node is ready.
	duringStartup bool
	// anyProtocol means that the caller's protocol version is not checked. It marks gRPC's standard
	// services, and Hello, from which a starting node learns that it is incompatible.
	anyProtocol bool
	// selfAdmitting means that the RPC handler, rather than the interceptor, applies admission
	// control, because only the handler knows the request's cost.
	selfAdmitting bool
	// sheddable marks a unary method with large requests. When memory is nearly full, ShedLoad
	// cancels such requests if they have not fully arrived.
	sheddable bool
	// requestBytes is the expected size of a unary request. Admission control reserves this much
	// memory before the request body is read, so that an overloaded node can reject the request
	// without buffering it.
	requestBytes int64
	// pooled marks a unary method of the Backend that retains no part of its large requests, so that their
	// memory can be reused. Such a request may have an attachment.
	pooled bool
}

// rules has the access rule of every method, by its full name. A method without a rule is denied.
var rules = map[string]rule{
	kvdv1.KV_Get_FullMethodName:        {audience: clients, selfAdmitting: true},
	kvdv1.KV_GetMany_FullMethodName:    {audience: clients, selfAdmitting: true},
	kvdv1.KV_List_FullMethodName:       {audience: clients, selfAdmitting: true},
	kvdv1.KV_Put_FullMethodName:        {audience: clients, selfAdmitting: true, sheddable: true},
	kvdv1.KV_Delete_FullMethodName:     {audience: clients, selfAdmitting: true},
	kvdv1.KV_WriteBatch_FullMethodName: {audience: clients, selfAdmitting: true, sheddable: true},
	kvdv1.KV_DeletePage_FullMethodName: {audience: clients, selfAdmitting: true},
	kvdv1.KV_OpenWriter_FullMethodName: {audience: clients, selfAdmitting: true},
	kvdv1.KV_Lock_FullMethodName:       {audience: clients, selfAdmitting: true},
	kvdv1.KV_WaitKey_FullMethodName:    {audience: clients, selfAdmitting: true},
	kvdv1.KV_WaitLock_FullMethodName:   {audience: clients, selfAdmitting: true},
	kvdv1.KV_Write_FullMethodName:      {audience: clients},

	kvdv1.Blobs_Begin_FullMethodName:          {audience: clients, selfAdmitting: true},
	kvdv1.Blobs_PutChunk_FullMethodName:       {audience: clients, selfAdmitting: true, requestBytes: layout.ChunkSize},
	kvdv1.Blobs_Renew_FullMethodName:          {audience: clients, selfAdmitting: true},
	kvdv1.Blobs_Abort_FullMethodName:          {audience: clients, selfAdmitting: true},
	kvdv1.Blobs_Share_FullMethodName:          {audience: clients, selfAdmitting: true},
	kvdv1.Blobs_CommitPart_FullMethodName:     {audience: clients, selfAdmitting: true},
	kvdv1.Blobs_ListParts_FullMethodName:      {audience: clients, selfAdmitting: true},
	kvdv1.Blobs_ListMultiparts_FullMethodName: {audience: clients, selfAdmitting: true},
	kvdv1.Blobs_HoldValue_FullMethodName:      {audience: clients, selfAdmitting: true},
	kvdv1.Blobs_Hold_FullMethodName:           {audience: operators},
	kvdv1.Blobs_FindReleased_FullMethodName:   {audience: peers},

	kvdv1.Pieces_Open_FullMethodName:    {audience: clients},
	kvdv1.Pieces_Seal_FullMethodName:    {audience: clients},
	kvdv1.Pieces_Locate_FullMethodName:  {audience: peers},
	kvdv1.Pieces_Report_FullMethodName:  {audience: peers},
	kvdv1.Copies_Prepare_FullMethodName: {audience: peers},
	kvdv1.Copies_Confirm_FullMethodName: {audience: peers},
	kvdv1.Copies_Pull_FullMethodName:    {audience: peers},

	kvdv1.Holder_Write_FullMethodName: {
		audience:      clients,
		selfAdmitting: true,
		requestBytes:  layout.ChunkSize,
		pooled:        true,
	},
	kvdv1.Holder_WriteLent_FullMethodName: {audience: clients},
	kvdv1.Holder_Progress_FullMethodName:  {audience: clients},
	kvdv1.Holder_Forward_FullMethodName:   {audience: peers, pooled: true},

	kvdv1.Cache_Describe_FullMethodName:      {audience: clients, unaryLike: true},
	kvdv1.Cache_Fetch_FullMethodName:         {audience: clients, unaryLike: true, forwarded: true},
	kvdv1.Cache_Browse_FullMethodName:        {audience: clients},
	kvdv1.Cache_GetVersioning_FullMethodName: {audience: clients},
	kvdv1.Cache_Maintain_FullMethodName:      {audience: peers},

	kvdv1.Evictable_PutChunks_FullMethodName: {
		audience:      clients,
		selfAdmitting: true,
		requestBytes:  layout.MaxPutBytes,
		pooled:        true,
	},
	kvdv1.Evictable_RenewChunks_FullMethodName:   {audience: clients},
	kvdv1.Evictable_ReportMissing_FullMethodName: {audience: clients},
	kvdv1.Evictable_FindStored_FullMethodName:    {audience: peers},
	kvdv1.Evictable_Release_FullMethodName:       {audience: peers},
	kvdv1.Evictable_ListChunks_FullMethodName:    {audience: peers},
	kvdv1.Evictable_FindCommitted_FullMethodName: {audience: peers},
	kvdv1.Evictable_ListOwned_FullMethodName:     {audience: peers},
	kvdv1.Evictable_Sample_FullMethodName:        {audience: peers},
	kvdv1.Evictable_Remove_FullMethodName:        {audience: peers},
	kvdv1.Evictable_Report_FullMethodName:        {audience: peers},

	kvdv1.Revisions_RunJob_FullMethodName:    {audience: clients, audited: true},
	kvdv1.Revisions_CancelJob_FullMethodName: {audience: clients, audited: true},
	kvdv1.Revisions_Tag_FullMethodName:       {audience: clients, audited: true},
	kvdv1.Revisions_DeleteTag_FullMethodName: {audience: clients, audited: true},
	kvdv1.Revisions_Lease_FullMethodName:     {audience: clients},
	kvdv1.Revisions_ListTags_FullMethodName:  {audience: clients},

	kvdv1.Revisions_GetCatalog_FullMethodName:       {audience: clients},
	kvdv1.Revisions_ExchangeCatalogs_FullMethodName: {audience: peers},

	kvdv1.WriteBack_GetBacklog_FullMethodName:       {audience: clients},
	kvdv1.WriteBack_Resolve_FullMethodName:          {audience: clients, audited: true},
	kvdv1.WriteBack_Rollback_FullMethodName:         {audience: clients, audited: true},
	kvdv1.WriteBack_Confirm_FullMethodName:          {audience: clients},
	kvdv1.WriteBack_GetWriteIDs_FullMethodName:      {audience: clients},
	kvdv1.ServerCopy_Await_FullMethodName:           {audience: clients},
	kvdv1.WriteBack_Evict_FullMethodName:            {audience: peers},
	kvdv1.WriteBack_AnnounceShutdown_FullMethodName: {audience: peers},
	kvdv1.WriteBack_Probe_FullMethodName:            {audience: peers},
	kvdv1.WriteBack_SendPart_FullMethodName:         {audience: peers},

	kvdv1.WriteBack_AcknowledgeLoss_FullMethodName: {audience: clients, audited: true},
	kvdv1.WriteBack_GetLosses_FullMethodName:       {audience: peers},
	kvdv1.WriteBack_RestoreLosses_FullMethodName:   {audience: peers},

	kvdv1.Ownership_Change_FullMethodName:      {audience: peers},
	kvdv1.Ownership_Release_FullMethodName:     {audience: peers},
	kvdv1.Ownership_DropClean_FullMethodName:   {audience: peers},
	kvdv1.Ownership_FindWriters_FullMethodName: {audience: peers},

	kvdv1.Cluster_FindWritten_FullMethodName:      {audience: clients},
	kvdv1.Ownership_Remember_FullMethodName:       {audience: peers},
	kvdv1.Ownership_FindRemembered_FullMethodName: {audience: peers},

	kvdv1.Cluster_EvictURL_FullMethodName:         {audience: clients, audited: true},
	kvdv1.Cleanup_ChangeCollection_FullMethodName: {audience: peers},
	kvdv1.Cleanup_GetActivity_FullMethodName:      {audience: peers},
	kvdv1.Cleanup_Trim_FullMethodName:             {audience: peers},
	kvdv1.Cleanup_Erase_FullMethodName:            {audience: peers},
	kvdv1.Cleanup_Resume_FullMethodName:           {audience: peers},

	kvdv1.State_Permit_FullMethodName:    {audience: peers},
	kvdv1.State_Recall_FullMethodName:    {audience: peers},
	kvdv1.State_MarkClean_FullMethodName: {audience: peers},
	kvdv1.State_Save_FullMethodName:      {audience: peers},
	kvdv1.State_Stop_FullMethodName:      {audience: peers},
	kvdv1.State_Probe_FullMethodName:     {audience: peers},

	kvdv1.Access_OpenSession_FullMethodName: {audience: clients},
	kvdv1.Access_Connect_FullMethodName:     {audience: clients},
	kvdv1.Access_Regions_FullMethodName:     {audience: clients},
	kvdv1.Access_ReportReads_FullMethodName: {audience: clients},
	kvdv1.Access_Routes_FullMethodName:      {audience: clients},

	kvdv1.Cluster_Status_FullMethodName:          {audience: clients, duringStartup: true},
	kvdv1.Cluster_RotateKeys_FullMethodName:      {audience: clients, audited: true},
	kvdv1.Cluster_ListNamespaces_FullMethodName:  {audience: clients},
	kvdv1.Cluster_CreateNamespace_FullMethodName: {audience: operators, audited: true},
	kvdv1.Cluster_UpdateNamespace_FullMethodName: {audience: operators, audited: true},
	kvdv1.Cluster_DropNamespace_FullMethodName:   {audience: operators, audited: true},
	kvdv1.Cluster_RemoveGrants_FullMethodName:    {audience: operators, audited: true},
	kvdv1.Cluster_Usage_FullMethodName:           {audience: clients},
	kvdv1.Cluster_TransferLeader_FullMethodName:  {audience: operators, audited: true},
	kvdv1.Cluster_CreateToken_FullMethodName:     {audience: operators, audited: true},
	kvdv1.Cluster_GrantAccount_FullMethodName:    {audience: operators, audited: true},
	kvdv1.Cluster_ListTokens_FullMethodName:      {audience: operators},
	kvdv1.Cluster_RevokeToken_FullMethodName:     {audience: operators, audited: true},
	kvdv1.Cluster_Members_FullMethodName:         {audience: operators},
	kvdv1.Cluster_Drain_FullMethodName:           {audience: operators, audited: true},
	kvdv1.Cluster_Decommission_FullMethodName:    {audience: operators, audited: true},
	kvdv1.Cluster_Rebalance_FullMethodName:       {audience: operators, audited: true},

	kvdv1.Cluster_GetGatewayTimeline_FullMethodName: {audience: anyone},

	kvdv1.Backup_OpenExport_FullMethodName:    {audience: operators, audited: true},
	kvdv1.Backup_CloseExport_FullMethodName:   {audience: operators},
	kvdv1.Backup_ImportCluster_FullMethodName: {audience: operators, audited: true},
	kvdv1.Backup_ReadExport_FullMethodName:    {audience: operators, selfAdmitting: true},
	kvdv1.Backup_Import_FullMethodName:        {audience: operators, selfAdmitting: true},

	kvdv1.Operator_Shards_FullMethodName: {audience: operators},

	kvdv1.Integrity_Scrub_FullMethodName:       {audience: operators},
	kvdv1.Integrity_PrepareHash_FullMethodName: {audience: operators},
	kvdv1.Integrity_Hash_FullMethodName:        {audience: operators},
	kvdv1.Integrity_Halt_FullMethodName:        {audience: operators, audited: true},

	kvdv1.Gossip_Contact_FullMethodName:  {audience: peers, duringStartup: true},
	kvdv1.Gossip_Liveness_FullMethodName: {audience: operators, duringStartup: true},

	kvdv1.Peer_Hello_FullMethodName:            {audience: peers, duringStartup: true, anyProtocol: true},
	kvdv1.Peer_Raft_FullMethodName:             {audience: peers, duringStartup: true},
	kvdv1.Peer_Snapshot_FullMethodName:         {audience: peers, duringStartup: true},
	kvdv1.Peer_SnapshotProgress_FullMethodName: {audience: peers, duringStartup: true},
	kvdv1.Peer_Announce_FullMethodName:         {audience: peers},
	kvdv1.Peer_GetMetadata_FullMethodName:      {audience: peers},
	kvdv1.Peer_Replica_FullMethodName:          {audience: peers},
	kvdv1.Peer_GetReplicaStats_FullMethodName:  {audience: peers},
	kvdv1.Peer_Configuration_FullMethodName:    {audience: peers},
	kvdv1.Peer_ExchangeUsage_FullMethodName:    {audience: peers},
	kvdv1.Peer_ReadRecord_FullMethodName:       {audience: peers},
	kvdv1.Peer_WriteRecord_FullMethodName:      {audience: peers},
	kvdv1.Peer_Join_FullMethodName:             {audience: joiners, duringStartup: true, audited: true},

	kvdv1.Monitor_Activity_FullMethodName: {audience: clients},
	kvdv1.Relay_Tunnel_FullMethodName:     {audience: clients},

	healthpb.Health_Check_FullMethodName: {audience: anyone, duringStartup: true, anyProtocol: true},
	healthpb.Health_Watch_FullMethodName: {audience: anyone, duringStartup: true, anyProtocol: true},
	healthpb.Health_List_FullMethodName:  {audience: anyone, duringStartup: true, anyProtocol: true},

	"/grpc.reflection.v1.ServerReflection/ServerReflectionInfo":      reflectionRule,
	"/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo": reflectionRule,
}

var reflectionRule = rule{audience: clients, duringStartup: true, anyProtocol: true}
