// Command etcd_checker sends the traffic of etcd's robustness framework to an empty store, and lets the framework judge
// the answers:
//
//	etcd_checker etcd|kubernetes FOLDER ENDPOINT...
//
// It prints each revision as a line, until its standard input ends. Its last line is a verdict in JSON, and FOLDER has
// the history.
package main

import (
	"encoding/json"
	"io"
	"log"
	"os"

	"go.etcd.io/etcd/tests/v3/robustness/report"
	"go.etcd.io/etcd/tests/v3/robustness/traffic"
	"go.uber.org/zap"
)

var mixes = map[string]traffic.Traffic{"etcd": traffic.EtcdPutDeleteLease, "kubernetes": traffic.Kubernetes}

type verdict struct {
	Rejection    string `json:"rejection"` // "": the history is accepted
	Requests     int    `json:"requests"`
	FailedWrites int    `json:"failed_writes"`
	Revisions    int    `json:"revisions"`
	// MissedLies are the wrong answers that were not rejected, or could not be planted.
	MissedLies []string `json:"missed_lies"`
}

func main() {
	if len(os.Args) < 4 || mixes[os.Args[1]] == nil {
		log.Fatal("usage: etcd_checker etcd|kubernetes FOLDER ENDPOINT...")
	}
	finish := make(chan struct{})
	go func() {
		_, err := io.Copy(io.Discard, os.Stdin)
		exitOn(err)
		close(finish)
	}()
	recorded := record(mixes[os.Args[1]], os.Args[3:], finish)
	save(recorded, os.Args[2])

	found := verdict{Revisions: len(recorded.changes), MissedLies: []string{}}
	for _, call := range recorded.calls() {
		found.Requests++
		if isFailedWrite(call) {
			found.FailedWrites++
		}
	}
	logger, err := zap.NewDevelopment(zap.IncreaseLevel(zap.ErrorLevel))
	exitOn(err)
	if err := judge(recorded, logger); err != nil {
		found.Rejection = err.Error()
	} else {
		found.MissedLies = append(found.MissedLies, missedLies(recorded)...)
	}
	exitOn(json.NewEncoder(os.Stdout).Encode(found))
}

func save(h history, folder string) {
	file, err := report.NewTestReport(zap.NewNop(), folder, nil, &report.TrafficDetail{ExpectUniqueRevision: h.hasUniqueRevisions})
	exitOn(err)
	file.SetClientReports(h.clients)
	exitOn(file.SaveEtcdData())
}

func exitOn(err error) {
	if err != nil {
		log.Fatal(err)
	}
}
