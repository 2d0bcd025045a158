"""PPO on CartPole. There is no loader: the script collects a rollout, and slices it ten times."""

import tiny
from stable_baselines3 import PPO

model = PPO("MlpPolicy", "CartPole-v1", n_steps=tiny.SAMPLES)
model.learn(total_timesteps=tiny.EPOCHS * tiny.SAMPLES)
model.save("out")
tiny.show(PPO.load("out").policy.state_dict())
