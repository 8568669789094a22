package peers_test

import (
	"encoding/base64"
	"strings"
	"testing"
)

// Members at adjacent steps of the migration to TLS connect, with TLS if both have it. A cleartext-only member and a
// TLS-only member do not.
func TestAdjacentStepsOfTheTLSMigrationConnect(t *testing.T) {
	files, steps := issue(t, t.TempDir(), day, day), []string{"clear", "both", "tls"}
	at := func(one end, step string, timeoutMS int) end {
		one.config.AcceptClearText, one.config.PeerTimeoutMS = step == "both", timeoutMS
		if step != "clear" {
			one.config.TLS = files
		}
		return one
	}
	for i, from := range steps {
		for j, to := range steps {
			t.Run(from+" calls "+to, func(t *testing.T) {
				works, timeoutMS := max(i-j, j-i) < 2, 20_000
				if from == "clear" && !works { // both ends wait
					timeoutMS = 300
				}
				one, other := ends()
				caller, log := listen(t, at(one, from, timeoutMS))
				called, _ := listen(t, at(other, to, 20_000))
				err := connect(t, caller, called)
				if (err == nil) != works || !works && !strings.Contains(err.Error(), "tls_accept_clear_text") {
					t.Fatal(err)
				}
				if fellBack := log.count("is in clear text") > 0; fellBack != (from == "both" && to == "clear") {
					t.Fatal(log.lines.String())
				}
			})
		}
	}
}

// Members connect if they share a secret, whether it is their current or their previous one.
func TestMembersThatShareOneSecretConnect(t *testing.T) {
	steps := [][2]string{{"the old secret, long", ""}, {"the new secret, long", "the old secret, long"}, {"the new secret, long", ""}}
	at := func(one end, step [2]string) end {
		one.config.Secret = base64.StdEncoding.EncodeToString([]byte(step[0]))
		one.config.PreviousSecret = base64.StdEncoding.EncodeToString([]byte(step[1]))
		one.config.PeerTimeoutMS = 20_000
		return one
	}
	meets := func(from, to [2]string) error {
		one, other := ends()
		caller, _ := listen(t, at(one, from))
		called, _ := listen(t, at(other, to))
		return connect(t, caller, called)
	}
	for i, from := range steps {
		for j, to := range steps {
			if err := meets(from, to); (err == nil) != (max(i-j, j-i) < 2) {
				t.Fatal(i, j, err)
			}
		}
		if meets([2]string{}, from) == nil {
			t.Fatal("a caller without a secret was accepted at step", i)
		}
	}
}
