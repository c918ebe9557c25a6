// A scheduler on mesos-go's driver, which sends only the legacy messages. It prints the same lines as native-driver/scheduler.py.
//
// usage: scheduler zk://HOSTS/PATH FAILOVERS
package main

import (
	"fmt"
	"log"
	"net"
	"os"
	"strconv"

	"github.com/gogo/protobuf/proto"
	_ "github.com/mesos/mesos-go/api/v0/detector/zoo"
	mesos "github.com/mesos/mesos-go/api/v0/mesosproto"
	util "github.com/mesos/mesos-go/api/v0/mesosutil"
	"github.com/mesos/mesos-go/api/v0/scheduler"
)

type driver = scheduler.SchedulerDriver

type oneTask struct {
	failovers  int
	newLeader  uint32
	isKnown    bool
	isLaunched bool
	isRunning  bool
}

func (s *oneTask) Registered(d driver, _ *mesos.FrameworkID, master *mesos.MasterInfo) {
	if s.isKnown {
		s.Reregistered(d, master)
		return
	}
	s.isKnown = true
	fmt.Println("REGISTERED")
}

func (s *oneTask) ResourceOffers(d driver, offers []*mesos.Offer) {
	if !s.isLaunched {
		s.isLaunched = true
		resources := []*mesos.Resource{util.NewScalarResource("cpus", 0.1), util.NewScalarResource("mem", 32)}
		task := util.NewTaskInfo("sleep", util.NewTaskID("sleep"), offers[0].SlaveId, resources)
		task.Command = util.NewCommandInfo("sleep 600")
		d.LaunchTasks([]*mesos.OfferID{offers[0].Id}, []*mesos.TaskInfo{task}, &mesos.Filters{RefuseSeconds: proto.Float64(0)})
	} else if s.newLeader != 0 {
		fmt.Println("OFFER FROM", s.newLeader)
		s.newLeader = 0
		s.failovers--
		if s.failovers == 0 {
			d.ReconcileTasks(nil)
		}
	}
}

func (s *oneTask) StatusUpdate(d driver, status *mesos.TaskStatus) {
	switch state := status.GetState(); {
	case state == mesos.TaskState_TASK_STARTING:
	case state == mesos.TaskState_TASK_KILLED:
		fmt.Println("KILLED")
		d.Stop(false)
	case state != mesos.TaskState_TASK_RUNNING:
		fmt.Println("UNEXPECTED", state, status.GetMessage())
	case status.GetReason() == mesos.TaskStatus_REASON_RECONCILIATION:
		fmt.Println("RECONCILED")
		d.KillTask(status.TaskId)
	case !s.isRunning:
		s.isRunning = true
		fmt.Println("RUNNING")
	}
}

func (s *oneTask) Reregistered(_ driver, master *mesos.MasterInfo) { s.newLeader = master.GetPort() }
func (s *oneTask) Disconnected(driver)                             { fmt.Println("DISCONNECTED") }
func (s *oneTask) Error(_ driver, message string)                  { fmt.Println("ERROR", message) }

func (s *oneTask) OfferRescinded(driver, *mesos.OfferID)                              {}
func (s *oneTask) FrameworkMessage(driver, *mesos.ExecutorID, *mesos.SlaveID, string) {}
func (s *oneTask) SlaveLost(driver, *mesos.SlaveID)                                   {}
func (s *oneTask) ExecutorLost(driver, *mesos.ExecutorID, *mesos.SlaveID, int)        {}

func main() {
	failovers, err := strconv.Atoi(os.Args[2])
	if err != nil {
		log.Fatal(err)
	}
	d, err := scheduler.NewMesosSchedulerDriver(scheduler.DriverConfig{
		Scheduler:      &oneTask{failovers: failovers},
		Framework:      &mesos.FrameworkInfo{Name: proto.String("go"), User: proto.String(""), FailoverTimeout: proto.Float64(600)},
		Master:         os.Args[1],
		BindingAddress: net.IPv4(127, 0, 0, 1),
	})
	if err != nil {
		log.Fatal(err)
	}
	if _, err := d.Run(); err != nil {
		log.Fatal(err)
	}
	fmt.Println("DONE")
}
