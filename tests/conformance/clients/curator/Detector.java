import java.nio.charset.StandardCharsets;
import java.util.List;
import org.apache.curator.framework.CuratorFramework;
import org.apache.curator.framework.CuratorFrameworkFactory;
import org.apache.curator.framework.recipes.cache.ChildData;
import org.apache.curator.framework.recipes.cache.PathChildrenCache;
import org.apache.curator.retry.RetryForever;

/**
 * Prints each new leader and each lost session that Curator's cache reports.
 *
 * <p>usage: java Detector.java HOSTS PATH
 */
@SuppressWarnings("deprecation") // Frameworks for Mesos are older than the successor of this cache.
public class Detector {
  private static ChildData last;

  public static void main(String[] arguments) throws Exception {
    CuratorFramework client = CuratorFrameworkFactory.newClient(arguments[0], new RetryForever(100));
    client.start();
    PathChildrenCache cache = new PathChildrenCache(client, arguments[1], true);
    cache.getListenable().addListener((unused, event) -> {
      switch (event.getType()) {
        case CONNECTION_LOST, CHILD_UPDATED -> System.out.println(event.getType());
        default -> report(cache.getCurrentData());
      }
    });
    cache.start();
    Thread.currentThread().join();
  }

  /** Reports a leader only when the node of its predecessor has left the cache. */
  private static void report(List<ChildData> children) {
    if (children.size() != 1 || children.get(0).equals(last)) {
      return;
    }
    last = children.get(0);
    String json = new String(last.getData(), StandardCharsets.UTF_8);
    System.out.println("LEADER " + json.replaceFirst(".*\"pid\":\"([^\"]*)\".*", "$1"));
  }
}
