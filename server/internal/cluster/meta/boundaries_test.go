package meta

import (
	"crypto/sha256"
	"fmt"
	"math/rand/v2"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/objecturl"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

const bucket = "s3://b/"

// grantsOn returns grants to read directories of the bucket.
func grantsOn(dirs ...string) (grants []*kvdv1.Grant) {
	for _, dir := range dirs {
		grants = append(grants, &kvdv1.Grant{Namespace: bucket + dir, Read: true})
	}
	return grants
}

// changeToken commits op at a time that equals the previous log index.
func (f *fixture) changeToken(op *kvdv1.TokenOp) TokenResult {
	return f.apply(&kvdv1.Command{LeaderUnixMs: int64(f.index), Op: &kvdv1.Command_Token{Token: op}})[0].(TokenResult)
}

func (f *fixture) changeNamespace(op *kvdv1.NamespaceOp) NamespaceResult {
	return f.apply(&kvdv1.Command{Op: &kvdv1.Command_Namespace{Namespace: op}})[0].(NamespaceResult)
}

// grant creates a token that expires after a number of log entries.
func (f *fixture) grant(entries int64, grants []*kvdv1.Grant) TokenResult {
	id := fmt.Sprintf("%016x", f.index)
	info := &kvdv1.TokenInfo{Id: id, Name: "job-" + id, ExpiresUnixMs: int64(f.index) + entries, Grants: grants}
	return f.changeToken(&kvdv1.TokenOp{Create: &kvdv1.TokenRecord{Info: info, SecretSha256: make([]byte, sha256.Size)}})
}

func TestBoundariesDoNotNest(t *testing.T) {
	for name, test := range map[string]struct {
		grants    []*kvdv1.Grant
		wantError string
	}{
		"equal":        {grants: grantsOn("proj/data/")},
		"sibling":      {grants: grantsOn("proj/data2/", "proj/runs/")},
		"wildcard":     {grants: []*kvdv1.Grant{{Namespace: AnyNamespace, Admin: true}}},
		"inside":       {grants: grantsOn("proj/data/train/"), wantError: "lies inside the grant of job-"},
		"around":       {grants: grantsOn("proj/"), wantError: "use s3://b/proj/data/ and the directories beside it"},
		"whole bucket": {grants: grantsOn(""), wantError: "contains the grant of job-"},
		"in one token": {grants: grantsOn("runs/a/", "runs/"), wantError: "use s3://b/runs/ for both"},
	} {
		t.Run(name, func(t *testing.T) {
			f := newFixture(t)
			f.grant(100, grantsOn("proj/data/"))
			r := f.grant(100, test.grants)
			if test.wantError == "" {
				require.Nil(t, r.conflict)
				return
			}
			require.ErrorContains(t, errConflict(r.conflict), test.wantError)
			require.Len(t, f.Tokens.Records(), 1)
		})
	}
}

func TestExpiredGrantIsNoBoundary(t *testing.T) {
	f := newFixture(t)
	f.grant(2, grantsOn("proj/"))
	require.NotNil(t, f.grant(100, grantsOn("proj/data/")).conflict)
	require.Nil(t, f.grant(100, grantsOn("proj/data/")).conflict)
}

func TestAccountIsJudgedByItsResultingGrants(t *testing.T) {
	f := newFixture(t)
	change := func(grants []*kvdv1.Grant) *conflict {
		return f.changeToken(&kvdv1.TokenOp{Grant: &kvdv1.GrantAccountRequest{Account: "team/job", Grants: grants}}).conflict
	}
	require.Nil(t, change(grantsOn("proj/")))
	split := grantsOn("proj/data/", "proj/runs/")
	require.NotNil(t, change(split))
	require.Nil(t, change(append(split, &kvdv1.Grant{Namespace: bucket + "proj/"})))
}

func TestEndedBoundaryLeavesNoRecord(t *testing.T) {
	f := newFixture(t)
	token := f.grant(100, grantsOn("proj/")).Info
	create := &kvdv1.NamespaceOp{Create: &kvdv1.NamespaceInfo{Name: bucket, Origin: bucket, BucketDefault: true}}
	id := f.changeNamespace(create).Info.GetId()
	acquire := &kvdv1.OwnershipOp{Action: kvdv1.OwnershipOp_ACTION_ACQUIRE, NamespaceId: id}
	ns := f.changeNamespace(&kvdv1.NamespaceOp{Ownership: acquire}).Info
	require.Equal(t, []string{"proj/"}, ns.GetOwnership().GetReleased())
	f.changeToken(&kvdv1.TokenOp{Revoke: token.GetId()})
	require.Empty(t, f.Namespaces.ByID(id).GetOwnership().GetReleased())
}

// Proposals can be delayed and repeated, so the invariants must hold for commands in any order.
func TestInvariantsOfBoundaries(t *testing.T) {
	dirs := []string{"", "a/", "a/x/", "a/y/", "b/", "b/x/"}
	rng := rand.New(rand.NewPCG(testutil.Seed(t), 0))
	f := newFixture(t)
	for range 3000 {
		dir := dirs[rng.IntN(len(dirs))]
		all := f.Namespaces.List()
		target := all[rng.IntN(len(all))]
		mayLoseKeys := false
		switch action := rng.IntN(8); {
		case action == 0:
			f.grant(1+rng.Int64N(20), grantsOn(dir))
		case action == 1 || target.GetOrigin() == "":
			ns := &kvdv1.NamespaceInfo{Name: bucket + dir, Origin: bucket + dir, BucketDefault: rng.IntN(2) == 0}
			ns.Writable = !ns.BucketDefault
			f.changeNamespace(&kvdv1.NamespaceOp{Create: ns})
		case action <= 3:
			f.changeNamespace(&kvdv1.NamespaceOp{Drop: target.GetId()})
			mayLoseKeys = true
		default:
			op := &kvdv1.OwnershipOp{NamespaceId: target.GetId(), Prefix: dir, Marked: dir, ReleaseId: 1}
			op.Action = kvdv1.OwnershipOp_Action(1 + rng.IntN(3))
			f.changeNamespace(&kvdv1.NamespaceOp{Ownership: op})
			mayLoseKeys = op.Action == kvdv1.OwnershipOp_ACTION_FINISH_RELEASE
		}

		bounds := f.boundaries()
		for i := 1; i < len(bounds.sorted); i++ {
			require.False(t, objecturl.Overlap(bounds.sorted[i-1].url, bounds.sorted[i].url))
		}
		for _, dir := range dirs {
			url := bucket + dir + "object"
			owners := ownersOf(f.Namespaces.List(), url)
			if len(owners) > 0 {
				require.Equal(t, []string{bounds.Namespace(url).GetOrigin()}, owners)
				require.True(t, strings.HasPrefix(owners[0], bounds.Containing(url)))
			}
			if !mayLoseKeys {
				require.Subset(t, owners, ownersOf(all, url))
			}
		}
	}
}

// ownersOf returns the origins of the namespaces that own an object.
func ownersOf(all []*kvdv1.NamespaceInfo, url string) (origins []string) {
	for _, ns := range all {
		if key, contains := strings.CutPrefix(url, ns.GetOrigin()); contains && OwnsAny(ns, key) {
			origins = append(origins, ns.GetOrigin())
		}
	}
	return origins
}
