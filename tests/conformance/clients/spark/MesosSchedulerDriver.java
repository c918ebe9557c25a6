package org.apache.mesos;

import java.io.IOException;
import java.io.PrintStream;
import java.io.UncheckedIOException;
import java.nio.charset.StandardCharsets;
import java.util.ArrayList;
import java.util.Base64;
import java.util.Collection;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.stream.Collectors;
import org.apache.mesos.Protos.*;
import org.apache.mesos.protobuf.Message;

/**
 * Takes the place of Mesos' class with this name, whose JNI library no package has. It passes the calls that Spark makes to the same C++
 * driver, which runs in bridge.py. The variables BRIDGE_PYTHON and BRIDGE_SCRIPT name that program.
 */
public class MesosSchedulerDriver implements SchedulerDriver {
  private static final Filters NO_FILTERS = Filters.getDefaultInstance();
  /** Number of leaders at which the driver has registered. */
  public static volatile int registrations;
  /** Number of updates with the state TASK_LOST. */
  public static volatile int losses;

  private final Scheduler scheduler;
  private final ProcessBuilder bridge;
  private final CompletableFuture<Status> end = new CompletableFuture<>();
  private PrintStream calls;

  public MesosSchedulerDriver(Scheduler scheduler, FrameworkInfo framework, String master, Credential credential) {
    this.scheduler = scheduler;
    bridge = new ProcessBuilder(System.getenv("BRIDGE_PYTHON"), System.getenv("BRIDGE_SCRIPT"), master, encode(framework), encode(credential));
    bridge.redirectError(ProcessBuilder.Redirect.INHERIT);
  }

  public synchronized Status start() {
    try {
      Process process = bridge.start();
      calls = new PrintStream(process.getOutputStream(), true);
      Thread callbacks = new Thread(() -> process.inputReader().lines().forEach(this::callBack));
      callbacks.setDaemon(true);
      callbacks.start();
      process.onExit().thenRun(() -> end.complete(Status.DRIVER_ABORTED));
      return Status.DRIVER_RUNNING;
    } catch (IOException error) {
      throw new UncheckedIOException(error);
    }
  }

  private void callBack(String line) {
    String[] words = line.split(" ", -1);
    try {
      switch (words[0]) {
        case "registered" -> scheduler.registered(this, FrameworkID.parseFrom(bytes(words[1])), MasterInfo.parseFrom(bytes(words[2])));
        case "reregistered" -> scheduler.reregistered(this, MasterInfo.parseFrom(bytes(words[1])));
        case "disconnected" -> scheduler.disconnected(this);
        case "offerRescinded" -> scheduler.offerRescinded(this, OfferID.parseFrom(bytes(words[1])));
        case "statusUpdate" -> {
          TaskStatus status = TaskStatus.parseFrom(bytes(words[1]));
          scheduler.statusUpdate(this, status);
          if (status.getState() == TaskState.TASK_LOST) {
            losses++;
          }
        }
        case "slaveLost" -> scheduler.slaveLost(this, SlaveID.parseFrom(bytes(words[1])));
        case "error" -> scheduler.error(this, new String(bytes(words[1]), StandardCharsets.UTF_8));
        case "resourceOffers" -> {
          List<Offer> offers = new ArrayList<>();
          for (String offer : words[1].split(",")) {
            offers.add(Offer.parseFrom(bytes(offer)));
          }
          scheduler.resourceOffers(this, offers);
        }
        default -> throw new IllegalArgumentException(line);
      }
      if (words[0].endsWith("registered")) {
        registrations++;
      }
    } catch (IOException error) {
      throw new UncheckedIOException(error);
    }
  }

  private static byte[] bytes(String text) {
    return Base64.getDecoder().decode(text);
  }

  private static String encode(Message message) {
    return Base64.getEncoder().encodeToString(message.toByteArray());
  }

  private static String encode(Collection<? extends Message> messages) {
    return messages.stream().map(MesosSchedulerDriver::encode).collect(Collectors.joining(","));
  }

  private synchronized Status call(String... words) {
    calls.println(String.join(" ", words));
    return end.getNow(Status.DRIVER_RUNNING);
  }

  public Status stop(boolean failover) {
    end.complete(Status.DRIVER_STOPPED);
    return call("stop", String.valueOf(failover));
  }

  public Status stop() { return stop(false); }
  public Status abort() { return call("abort"); }
  public Status join() { return end.join(); }
  public Status run() { start(); return join(); }

  public Status launchTasks(Collection<OfferID> offers, Collection<TaskInfo> tasks, Filters filters) {
    return call("launchTasks", encode(offers), encode(tasks), encode(filters));
  }

  public Status launchTasks(Collection<OfferID> offers, Collection<TaskInfo> tasks) { return launchTasks(offers, tasks, NO_FILTERS); }
  public Status launchTasks(OfferID offer, Collection<TaskInfo> tasks, Filters filters) { return launchTasks(List.of(offer), tasks, filters); }
  public Status launchTasks(OfferID offer, Collection<TaskInfo> tasks) { return launchTasks(offer, tasks, NO_FILTERS); }
  public Status declineOffer(OfferID offer, Filters filters) { return call("declineOffer", encode(offer), encode(filters)); }
  public Status declineOffer(OfferID offer) { return declineOffer(offer, NO_FILTERS); }
  public Status killTask(TaskID task) { return call("killTask", encode(task)); }
  public Status reconcileTasks(Collection<TaskStatus> statuses) { return call("reconcileTasks", encode(statuses)); }
  public Status reviveOffers() { return call("reviveOffers"); }
  public Status suppressOffers() { return call("suppressOffers"); }

  public Status requestResources(Collection<Request> requests) { throw unused(); }
  public Status acceptOffers(Collection<OfferID> offers, Collection<Offer.Operation> operations, Filters filters) { throw unused(); }
  public Status acknowledgeStatusUpdate(TaskStatus status) { throw unused(); }
  public Status sendFrameworkMessage(ExecutorID executor, SlaveID agent, byte[] data) { throw unused(); }

  private static RuntimeException unused() {
    return new UnsupportedOperationException("Spark does not make this call");
  }
}
