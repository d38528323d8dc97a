package client

import "github.com/kvd-io/kvd/api/kvd"

// The arguments and results of calls.
// Package [github.com/kvd-io/kvd/api/kvd] documents each.
type (
	Backlog           = kvd.Backlog
	Change            = kvd.Change
	ChunkStats        = kvd.ChunkStats
	Config            = kvd.Config
	ConflictError     = kvd.ConflictError
	Consistency       = kvd.Consistency
	Entry             = kvd.Entry
	GetCount          = kvd.GetCount
	Info              = kvd.Info
	Item              = kvd.Item
	Job               = kvd.Job
	MultipartInfo     = kvd.MultipartInfo
	Part              = kvd.Part
	PeerStats         = kvd.PeerStats
	Range             = kvd.Range
	Result            = kvd.Result
	RevisionInfo      = kvd.RevisionInfo
	Skipped           = kvd.Skipped
	Stats             = kvd.Stats
	TLSFiles          = kvd.TLSFiles
	Timeline          = kvd.Timeline
	TooSmallError     = kvd.TooSmallError
	TransportFallback = kvd.TransportFallback
	Value             = kvd.Value
	WarmOptions       = kvd.WarmOptions
	WriteResult       = kvd.WriteResult
)

// Settings, limits and the names of headers.
// Package [github.com/kvd-io/kvd/api/kvd] documents each.
const (
	DefaultConsistency       = kvd.DefaultConsistency
	Linearizable             = kvd.Linearizable
	Stale                    = kvd.Stale
	TransportAuto            = kvd.TransportAuto
	TransportGRPC            = kvd.TransportGRPC
	MaxKeySize               = kvd.MaxKeySize
	MaxContentTypeSize       = kvd.MaxContentTypeSize
	MaxMetadataSize          = kvd.MaxMetadataSize
	HeaderCacheControl       = kvd.HeaderCacheControl
	HeaderContentDisposition = kvd.HeaderContentDisposition
	HeaderContentEncoding    = kvd.HeaderContentEncoding
	HeaderContentLanguage    = kvd.HeaderContentLanguage
	HeaderExpires            = kvd.HeaderExpires
	HeaderRedirect           = kvd.HeaderRedirect
	HeaderStorageClass       = kvd.HeaderStorageClass
	HeaderTagging            = kvd.HeaderTagging
	HeaderEncryption         = kvd.HeaderEncryption
	HeaderEncryptionKey      = kvd.HeaderEncryptionKey
	HeaderEncryptionContext  = kvd.HeaderEncryptionContext
	HeaderBucketKey          = kvd.HeaderBucketKey
	MaxParts                 = kvd.MaxParts
	MaxPartSize              = kvd.MaxPartSize
	MaxTimelineSize          = kvd.MaxTimelineSize
)

// The errors of this package and of package admin, for [errors.Is].
// Package [github.com/kvd-io/kvd/api/kvd] documents each.
var (
	ErrAlreadyExists     = kvd.ErrAlreadyExists
	ErrAwaitingLease     = kvd.ErrAwaitingLease
	ErrChanged           = kvd.ErrChanged
	ErrClosed            = kvd.ErrClosed
	ErrConflict          = kvd.ErrConflict
	ErrCorrupt           = kvd.ErrCorrupt
	ErrDamagedIndex      = kvd.ErrDamagedIndex
	ErrDenied            = kvd.ErrDenied
	ErrDirtyLimit        = kvd.ErrDirtyLimit
	ErrExhausted         = kvd.ErrExhausted
	ErrFenced            = kvd.ErrFenced
	ErrIncompatible      = kvd.ErrIncompatible
	ErrInvalid           = kvd.ErrInvalid
	ErrInvalidKey        = kvd.ErrInvalidKey
	ErrInvalidPart       = kvd.ErrInvalidPart
	ErrInvalidTag        = kvd.ErrInvalidTag
	ErrKeyTooLong        = kvd.ErrKeyTooLong
	ErrLockLost          = kvd.ErrLockLost
	ErrLocked            = kvd.ErrLocked
	ErrNoLeader          = kvd.ErrNoLeader
	ErrNoRDMA            = kvd.ErrNoRDMA
	ErrNoSuchMultipart   = kvd.ErrNoSuchMultipart
	ErrNodeCertificate   = kvd.ErrNodeCertificate
	ErrNotFound          = kvd.ErrNotFound
	ErrNotListed         = kvd.ErrNotListed
	ErrNotSaved          = kvd.ErrNotSaved
	ErrOrigin            = kvd.ErrOrigin
	ErrOriginArchived    = kvd.ErrOriginArchived
	ErrOriginConflict    = kvd.ErrOriginConflict
	ErrOriginCredentials = kvd.ErrOriginCredentials
	ErrOriginDenied      = kvd.ErrOriginDenied
	ErrOriginFull        = kvd.ErrOriginFull
	ErrOriginUnavailable = kvd.ErrOriginUnavailable
	ErrOutcomeUnknown    = kvd.ErrOutcomeUnknown
	ErrPossibleLoss      = kvd.ErrPossibleLoss
	ErrQuotaExceeded     = kvd.ErrQuotaExceeded
	ErrReadOnly          = kvd.ErrReadOnly
	ErrReplaced          = kvd.ErrReplaced
	ErrSourceRemains     = kvd.ErrSourceRemains
	ErrTooManyExtents    = kvd.ErrTooManyExtents
	ErrTooSmall          = kvd.ErrTooSmall
	ErrUnauthenticated   = kvd.ErrUnauthenticated
	ErrUnavailable       = kvd.ErrUnavailable
	ErrUnknownNamespace  = kvd.ErrUnknownNamespace
	ErrUnknownRevision   = kvd.ErrUnknownRevision
	ErrValueLost         = kvd.ErrValueLost
	ErrValueTooLarge     = kvd.ErrValueTooLarge
	ErrWrongCluster      = kvd.ErrWrongCluster
)

// ParseConsistency is the inverse of Consistency.String. It maps "" to DefaultConsistency.
func ParseConsistency(s string) (Consistency, error) { return kvd.ParseConsistency(s) }
