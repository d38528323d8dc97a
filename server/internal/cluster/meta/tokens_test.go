package meta

import (
	"bytes"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"google.golang.org/protobuf/proto"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/storage/engine"
)

func TestParseToken(t *testing.T) {
	digits := strings.Repeat("0123456789abcdef", 4)
	id, secret, err := ParseToken("kvd_0123456789abcdef_" + digits)
	require.NoError(t, err)
	require.Equal(t, "0123456789abcdef", id)
	require.Equal(t, [8]byte{0x01, 0x23, 0x45, 0x67, 0x89, 0xab, 0xcd, 0xef}, [8]byte(secret[:8]))
	id, _, err = ParseToken("kvd_root_" + digits)
	require.NoError(t, err)
	require.Equal(t, RootTokenID, id)
	for _, bad := range []string{
		"", "kvd", "kvd_", "kvd__", "kvd_root_", "kvd_root", "root_" + digits,
		"KVD_root_" + digits, " kvd_root_" + digits, "kvd_root_" + digits + "\n",
		"kvd_Root_" + digits, "kvd_0123456789abcde_" + digits, "kvd_0123456789abcdef0_" + digits,
		"kvd_0123456789ABCDEF_" + digits,
		"kvd_root_" + digits[1:], "kvd_root_" + digits + "0", "kvd_root_" + strings.ToUpper(digits),
		"kvd_root_" + digits[:63] + "g", "kvd_root_" + digits + "_x",
	} {
		_, _, err := ParseToken(bad)
		require.ErrorIs(t, err, errTokenFormat, "%q", bad)
		if len(bad) > 8 {
			require.NotContains(t, err.Error(), bad)
		}
	}
}

// FuzzParseToken checks that only the canonical encoding of a token is accepted.
func FuzzParseToken(f *testing.F) {
	f.Add("kvd_root_" + strings.Repeat("00", 32))
	f.Add("kvd_0123456789abcdef_" + strings.Repeat("a1", 32))
	f.Add("kvd_0123456789abcdef_")
	f.Fuzz(func(t *testing.T, s string) {
		id, secret, err := ParseToken(s)
		if err != nil {
			return
		}
		if id != RootTokenID && !tokenID.MatchString(id) {
			t.Fatalf("id %q", id)
		}
		const hexDigits = "0123456789abcdef"
		again := []byte("kvd_" + id + "_")
		for _, b := range secret {
			again = append(again, hexDigits[b>>4], hexDigits[b&15])
		}
		if string(again) != s {
			t.Fatalf("accepted %q, but the canonical form is %q", s, again)
		}
	})
}

func TestTokens(t *testing.T) {
	f := newFixture(t)
	rec := func(id, name string, expires int64) *kvdv1.TokenRecord {
		return &kvdv1.TokenRecord{
			Info: &kvdv1.TokenInfo{
				Id: strings.Repeat(id, 16), Name: name, ExpiresUnixMs: expires,
				Grants: []*kvdv1.Grant{{Namespace: "*", Read: true}},
			},
			SecretSha256: bytes.Repeat([]byte{7}, 32),
		}
	}
	known := f.Tokens
	apply := func(now int64, op *kvdv1.TokenOp) TokenResult {
		cmd := &kvdv1.Command{LeaderUnixMs: now, Op: &kvdv1.Command_Token{Token: op}}
		return f.apply(cmd)[0].(TokenResult)
	}
	create := func(x *kvdv1.TokenRecord) TokenResult { return apply(1, &kvdv1.TokenOp{Create: x}) }
	expire := func(now int64) {
		apply(now, &kvdv1.TokenOp{Expire: &kvdv1.TokenExpiry{}})
	}
	a, c := rec("a", "one", 0), rec("c", "three", 100)
	require.False(t, create(a).Existed)
	require.False(t, create(a).Existed, "create is idempotent")
	require.True(t, create(rec("b", "one", 0)).Existed, "duplicate name")
	require.True(t, create(rec("a", "two", 0)).Existed, "duplicate ID")
	require.False(t, create(rec("b", "two", 0)).Existed)
	require.False(t, create(c).Existed)
	held := known.Find(c.GetInfo().GetId())
	require.NotNil(t, held)
	expire(99)
	require.Same(t, held, known.Find(c.GetInfo().GetId()), "an unexpired token keeps its identity")
	require.True(t, known.Valid(held, time.UnixMilli(99)))
	require.False(t, known.Valid(held, time.UnixMilli(100)))
	expire(100)
	require.Nil(t, known.Find(c.GetInfo().GetId()))
	require.NotNil(t, known.Find(a.GetInfo().GetId()), "a token without an expiry time remains")
	require.True(t, apply(1, &kvdv1.TokenOp{Revoke: "ffff"}).Unknown)
	require.False(t, apply(1, &kvdv1.TokenOp{Revoke: a.GetInfo().GetId()}).Unknown)
	require.True(t, apply(1, &kvdv1.TokenOp{Revoke: a.GetInfo().GetId()}).Unknown)

	f.reopen()
	require.Len(t, f.Tokens.Records(), 1)
	require.True(t, proto.Equal(known.Records()[0], f.Tokens.Records()[0]))

	good, err := proto.Marshal(a)
	require.NoError(t, err)
	check := State{}.Validate
	require.NoError(t, check(engine.Item{Aux: auxToken, Key: []byte(a.GetInfo().GetId()), Value: good}))
	for _, it := range []engine.Item{
		{Aux: auxToken, Key: []byte("bbbbbbbbbbbbbbbb"), Value: good},
		{Aux: auxToken, Key: []byte(a.GetInfo().GetId()), Value: []byte{0xff}},
		{Aux: auxToken, Key: []byte(a.GetInfo().GetId())},
	} {
		require.ErrorIs(t, check(it), engine.ErrCorrupt)
	}
}

func TestAccountGrants(t *testing.T) {
	const account = "team/trainer"
	f := newFixture(t)
	grant := func(grants ...*kvdv1.Grant) *Token {
		op := &kvdv1.TokenOp{Grant: &kvdv1.GrantAccountRequest{Account: account, Grants: grants}}
		f.apply(&kvdv1.Command{Op: &kvdv1.Command_Token{Token: op}})
		return f.Tokens.FindAccount(account)
	}
	ended := map[*Token]bool{}
	watch := func(x *Token) *Token {
		t.Cleanup(f.Tokens.Watch(x, func(error) { ended[x] = true }, time.Time{}))
		return x
	}
	reader := watch(grant(&kvdv1.Grant{Namespace: "data", Read: true}))
	require.False(t, reader.HasSecret([secretBytes]byte{}))
	require.Nil(t, f.Tokens.FindAccount("team/other"))

	writer := watch(grant(&kvdv1.Grant{Namespace: "runs", Read: true, Write: true}))
	require.True(t, writer.Allows(RightRead, "data"), "other grants stay")
	require.Empty(t, ended, "a new right interrupts nothing")

	narrowed := watch(grant(&kvdv1.Grant{Namespace: "runs", Read: true}))
	require.False(t, narrowed.Allows(RightWrite, "runs"))
	require.Equal(t, map[*Token]bool{writer: true}, ended)

	f.reopen()
	require.True(t, proto.Equal(narrowed.Record, f.Tokens.FindAccount(account).Record))
	last := watch(f.Tokens.FindAccount(account))
	require.Nil(t, grant(&kvdv1.Grant{Namespace: "data"}, &kvdv1.Grant{Namespace: "runs"}))
	require.True(t, ended[last])
	f.reopen()
	require.Empty(t, f.Tokens.Records())
}
