package meta

import (
	"testing"

	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
)

func TestTokenRequests(t *testing.T) {
	good := func() *kvdv1.CreateTokenRequest {
		return &kvdv1.CreateTokenRequest{
			Id:           "0123456789abcdef",
			Name:         "x",
			SecretSha256: make([]byte, 32),
			Grants: []*kvdv1.Grant{
				{Namespace: "a", Read: true}, {Namespace: "*", Admin: true},
			},
		}
	}
	require.NoError(t, checkTokenRequest(good()))
	for what, change := range map[string]func(*kvdv1.CreateTokenRequest){
		"no id":        func(r *kvdv1.CreateTokenRequest) { r.Id = "" },
		"root":         func(r *kvdv1.CreateTokenRequest) { r.Id = RootTokenID },
		"long id":      func(r *kvdv1.CreateTokenRequest) { r.Id += "0" },
		"no name":      func(r *kvdv1.CreateTokenRequest) { r.Name = "" },
		"root's name":  func(r *kvdv1.CreateTokenRequest) { r.Name = RootTokenID },
		"odd name":     func(r *kvdv1.CreateTokenRequest) { r.Name = "a\nb" },
		"short hash":   func(r *kvdv1.CreateTokenRequest) { r.SecretSha256 = r.SecretSha256[1:] },
		"no grant":     func(r *kvdv1.CreateTokenRequest) { r.Grants = nil },
		"no right":     func(r *kvdv1.CreateTokenRequest) { r.Grants[0].Read = false },
		"no namespace": func(r *kvdv1.CreateTokenRequest) { r.Grants[0].Namespace = "" },
		"a pattern":    func(r *kvdv1.CreateTokenRequest) { r.Grants[0].Namespace = "a*" },
		"twice":        func(r *kvdv1.CreateTokenRequest) { r.Grants[0].Namespace = "*" },
		"too many":     func(r *kvdv1.CreateTokenRequest) { r.Grants = make([]*kvdv1.Grant, maxGrants+1) },
		"TTL overflow": func(r *kvdv1.CreateTokenRequest) { r.TtlMs = 1 << 60 },
	} {
		r := good()
		change(r)
		require.Equal(t, kvdv1.ErrorDetail_REASON_INVALID_ARGUMENT, rpcerr.ReasonOf(checkTokenRequest(r)), what)
	}
}
