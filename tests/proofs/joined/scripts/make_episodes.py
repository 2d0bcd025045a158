"""Records a dataset for LeRobot. The dataset has no camera, since ACT's smallest image encoder is a ResNet-18."""

import numpy as np
import tiny
from lerobot.datasets.lerobot_dataset import LeRobotDataset

EPISODES = 4
names = "observation.state", "observation.environment_state", "action"
features = {name: {"dtype": "float32", "shape": (2,), "names": ["x", "y"]} for name in names}
dataset = LeRobotDataset.create("tiny/episodes", 10, features, "episodes", use_videos=False)
generator = np.random.default_rng(0)
for _ in range(EPISODES):
    for _ in range(tiny.SAMPLES // EPISODES):
        dataset.add_frame({"task": "push", **{name: generator.random(2, np.float32) for name in names}})
    dataset.save_episode()
dataset.finalize()
